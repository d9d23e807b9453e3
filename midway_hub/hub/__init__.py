"""From a name to a local folder: finding, downloading and checking the files of checkpoints. No model is imported.

sources         what a name or a path means, and the folder of each kind of source
configs         the configuration that a name or a path has
published       registered names on the Hub: their pinned commit, the mirror, and the conversion of a `.pth`
repository      the download of one file, and its checksum
weight_files    the files of a checkpoint's folder
cache           what this package derives and keeps: digests, and converted or composed folders
credits         the licences of the weights that a checkpoint comes from
completed       this project's organisation, and the authors' checkpoints with heads
"""

from midway_hub.hub.errors import (
    CorruptWeightsError,
    FallbackWarning,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
)

__all__ = [
    "CorruptWeightsError",
    "FallbackWarning",
    "WeightsAccessError",
    "WeightsError",
    "WeightsNotFoundError",
    "WeightsUnavailableError",
]
