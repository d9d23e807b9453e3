"""Tools on checkpoints. Loading and saving themselves are in `models/storage/`.

encoders                    `load_encoder`, for an encoder of any architecture
verify, prediction          testing a checkpoint on this machine
publishing                  uploading all of this project's checkpoints
pickles, optimizer_states   converting what programs have stored, by `migrations/`
"""

from midway_hub.models.storage.resolving import resolve
from midway_hub.models.storage.sharing.upload import push_folder

__all__ = ["push_folder", "resolve"]
