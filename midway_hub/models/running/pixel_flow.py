"""A bundled flow head by itself. It reads only pixels, so it loads without importing transformers or timm."""

from functools import cache

import torch
from safetensors.torch import load_file
from torch import Tensor

from midway_hub import registry
from midway_hub._utils.files.hashes import hash_file
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.all_pairs import AllPairsHead, AllPairsHeadConfig
from midway_hub.models.heads.flow import FlowHead
from midway_hub.models.layers.initialisation import SkipMetaInitialisation
from midway_hub.registry import FIRST_RELEASE, Release

NO_ENCODER = FeatureInfo(
    embed_dim=0, depth=0, patch_size=1, num_channels=3, levels=(), motion_dim=0, backward=False, decoder_dim=None
)


class PixelFlow:
    """What a `FlowEstimator` needs of a `Release`'s flow model. Frames have ImageNet's normalisation.

    Raises:
        OSError: The bundled weights are missing or damaged.
    """

    dtype = torch.float32
    config = NO_ENCODER

    def __init__(self, device: torch.device, auxiliary: Release = FIRST_RELEASE) -> None:
        entry = registry.get_entry(auxiliary.flow_head)
        file = registry.bundled_folder(entry) / "model.safetensors"
        if hash_file(file) != entry.sha256:
            from midway_hub.hub.errors import CorruptWeightsError

            raise CorruptWeightsError(f"{file} does not have the published checksum; reinstall midway-hub")

        with torch.device("meta"), SkipMetaInitialisation():
            head = AllPairsHead(AllPairsHeadConfig.from_keywords(registry.config_of(entry)["flow_head"]), NO_ENCODER)
        weights = {key.removeprefix("flow_head."): values.float() for key, values in load_file(file).items()}
        head.load_state_dict(weights, assign=True)
        self.flow_head: FlowHead = head.to(device).eval().requires_grad_(False)
        self.device = device
        self.name = auxiliary.flow_model

    def require_head(self, task: str) -> FlowHead:
        """Return the flow head, which is always there."""
        return self.flow_head

    def head_pixels(self, task: str, frames: Tensor) -> Tensor:
        """Return the frames, which are normalised as the head expects."""
        return frames


@cache
@torch.inference_mode(False)
def pixel_flow(device: torch.device, auxiliary: Release = FIRST_RELEASE) -> PixelFlow:
    """Return the head on a device, where it is loaded once."""
    return PixelFlow(device, auxiliary)
