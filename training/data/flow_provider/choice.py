"""Settings of the flow provider, and the function that creates it from them."""

from pathlib import Path
from typing import Literal, cast

import torch
from pydantic import Field, model_validator

from midway_hub.models.running.flow_baselines import PEERS, PTLFLOW, RAFT, RAFT_UPDATES, RAFTS, build_peer
from midway_hub.registry import FLOW_BASELINES
from midway_hub.training.configuration.settings import Settings, did_you_mean, from_home
from midway_hub.training.data.flow_provider.providers import (
    FILES,
    MIDWAY,
    WORLD,
    CachedFlow,
    FilesFlow,
    FlowProvider,
    MidwayFlow,
    PeerFlow,
    RaftFlow,
)

FLOWE_PIXELS = 3.54  # maximum forward-backward error in pixels, as in PooDLe's port of FlowE
DDFLOW_SLOPE = 0.1  # alpha 1 of DDFlow's occlusion test, as in PooDLe
DDFLOW_OFFSET = 0.5  # alpha 2, in squared pixels


class FlowProviderSettings(Settings):
    """The source of optical flow for methods that train with it. Flow is computed on whole, unaugmented frames."""

    provider: str = WORLD
    """`world` (ground truth, for synthetic scenes only); `dis` (OpenCV); `raft_large`, `raft_small` (torchvision);
    `ptlflow:NAME` (any ptlflow model); `midway:NAME_OR_FOLDER` (a checkpoint with a flow head); or `files`
    (precomputed).
    """

    weights: str | None = None
    """For RAFT and ptlflow: a weights file, or `random` for tests; ptlflow also takes its checkpoint names, e.g.
    `sintel`. null: torchvision's default weights (downloaded if needed), or ptlflow's `things`.
    """

    updates: int | None = Field(default=None, ge=1)
    """Iterations of RAFT (null: 12; PooDLe uses 24, FlowE's port 30) or of a recurrent flow head (null: as in
    training).
    """

    path: Path | None = None
    """For `files`: a folder that mirrors the frames' names, with FOLDER/FIRST_SECOND.flo (or .npy, .npz, .png, .pfm,
    .flo5) for every pair: the flow from frame 1 of `clip` to frame 16, counted from 0, is `clip/1_16.flo`, and the
    backward flow is `clip/16_1.flo`.
    """

    cache: Path | None = None
    """Folder for caching computed flow in 16 bits; runs and processes can share it. null: no cache."""

    cache_gib: float = Field(default=20.0, gt=0)
    """Maximum cache size in GiB; the least recently used entries are evicted first."""

    occlusion: Literal["none", "forward_backward", "ddflow"] = "none"
    """Occlusion test on the forward and backward flow: `forward_backward` thresholds the round-trip error (FlowE);
    `ddflow` compares it with the flow's magnitude (DDFlow, PooDLe). Ground-truth occlusion is used if the data has it.
    """

    occlusion_pixels: float = Field(default=FLOWE_PIXELS, gt=0)
    """Round-trip error threshold of `forward_backward`, in pixels."""

    occlusion_slope: float = Field(default=DDFLOW_SLOPE, ge=0)
    """Relative threshold of `ddflow` (alpha 1); PooDLe uses 0.1, UFlow 0.01."""

    occlusion_offset: float = Field(default=DDFLOW_OFFSET, ge=0)
    """Absolute threshold of `ddflow` (alpha 2), in squared pixels."""

    @model_validator(mode="after")
    def _check_provider(self) -> FlowProviderSettings:
        prefixes = (PTLFLOW, MIDWAY)
        names_model = any(self.provider.startswith(prefix) and self.provider != prefix for prefix in prefixes)
        if not names_model and self.provider not in (WORLD, *FLOW_BASELINES, FILES):
            known = (WORLD, *PEERS, f"{MIDWAY}NAME_OR_FOLDER", FILES)
            raise ValueError(f"unknown flow provider {self.provider!r}{did_you_mean(self.provider, known)}")

        name = f"provider={self.provider}"
        if (self.provider == FILES) != (self.path is not None):
            raise ValueError(
                f"provider=files needs a path, and no other provider takes one; got {name} and path={self.path}"
            )
        if self.weights is not None and not self.provider.startswith((*RAFTS, PTLFLOW)):
            raise ValueError(f"{name} takes no weights, got weights={self.weights}; set it to null")
        if self.updates is not None and not self.provider.startswith((*RAFTS, MIDWAY)):
            raise ValueError(f"{name} is not iterative, got updates={self.updates}; set it to null")
        if self.cache is not None and self.provider in (WORLD, FILES):
            raise ValueError(f"{name} computes nothing, so it cannot be cached; set cache to null")
        return self


def open_flow_provider(settings: FlowProviderSettings, *, device: torch.device | str = "cpu") -> FlowProvider | None:
    """Create the configured flow provider, wrapped in a cache if one is set. Torch's random state is preserved.

    Returns:
        The provider, or None for `world`, because synthetic scenes include their flow.

    Raises:
        ImportError: The provider's package is not installed.
        FileNotFoundError: The folder of precomputed flow does not exist.
        MissingHeadError: The Midway checkpoint has no flow head.
        ValueError: The model or its weights cannot be loaded, or the cache belongs to another provider.
    """
    name = settings.provider
    if name == WORLD:
        return None
    if name == FILES:
        return FilesFlow(cast(Path, settings.path))  # the settings require a path for this provider

    provider: FlowProvider
    if name.startswith(MIDWAY):
        provider = MidwayFlow(name.removeprefix(MIDWAY), updates=settings.updates, device=device)
    else:
        weights = "" if settings.weights is None else str(from_home(Path(settings.weights)))
        updates = settings.updates or RAFT_UPDATES
        try:
            peer = build_peer(name, weights=weights, device=device, download=True, updates=updates)
        except ValueError as error:
            raise ValueError(f"{error}. In a recipe, set the weights with data.flow.weights") from error
        provider = RaftFlow(peer, device) if isinstance(peer, RAFT) else PeerFlow(peer, device)

    if settings.cache is None:
        return provider
    return CachedFlow(provider, settings.cache, int(settings.cache_gib * 2**30))
