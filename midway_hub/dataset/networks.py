"""Whether a network computed some stored features, and whether they can start its rollouts."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

from midway_hub.dataset.arrays import LAYER, ItemArrays
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.inference.features.patch_table import PatchTable
from midway_hub.models.fingerprints import has_short_fingerprint
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.provenance import DYNAMICS_FINGERPRINT, FeatureOrigin, other_weights_error
from midway_hub.models.running.rollouts import tokens_of_features


@dataclass(frozen=True)
class StoredWeights:
    """What a file records of the network that computed it.

    Attributes:
        origin: Its encoder.
        dynamics: The fingerprint of its dynamics; None if it records none.
    """

    origin: FeatureOrigin
    dynamics: str | None

    @classmethod
    def of_file(cls, settings: Mapping[str, str]) -> Self:
        return cls(FeatureOrigin.of_file(settings), settings.get(DYNAMICS_FINGERPRINT))

    def check(self, net: MidwayNetwork, arrays: ItemArrays) -> None:
        """Raise a ValueError unless a network has this encoder and, if the arrays include latents, these dynamics."""
        self.origin.check_encoder(net)
        if arrays.has_latents:
            net.dynamics_layers()
            if self.dynamics and not has_short_fingerprint(net.dynamics, self.dynamics):
                raise other_weights_error("latents", self.origin.encoder["model"])


def check_network(files: Sequence[ExtractedFile], arrays: ItemArrays, net: MidwayNetwork) -> None:
    """Do as `FeatureDataset.check`, given a file for each of the dataset's settings."""
    for file in files:
        StoredWeights.of_file(file.settings).check(net, arrays)
    if arrays.grid is None:
        return

    net.dynamics_layers()
    for file in files:
        tokens_of_features(net, PatchTable.read(file, slice(0, 1)))
    layers = [f"{LAYER}{level}" for level in net.config.levels if level != net.config.depth - 1]
    if missing := [key for key in ("last", *layers) if key not in arrays.keys]:
        raise ValueError(f"a rollout also needs {missing}; add them to keys={[*arrays.keys]}")
