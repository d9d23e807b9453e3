"""The settings that choose a flow provider, and opening it."""

from __future__ import annotations

from pathlib import Path
from typing import Literal

import torch
from pydantic import Field, model_validator

from midway_hub.models.flow_peers import PEERS, PTLFLOW, RAFT, make_peer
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

RAFTS = ("raft_large", "raft_small")
FLOWE_PIXELS = 3.54
"""Distance between where flow there and back leads and where it began that the port of FlowE lets pass."""
DDFLOW_SLOPE, DDFLOW_OFFSET = 0.1, 0.5  # DDFlow's test as PooDLe has it


class FlowProviderSettings(Settings):
    """Where a method that is told of flow has it from. Flow is computed on whole, unaugmented frames."""

    provider: str = WORLD
    """`world` (the exact flow of synthetic scenes, which comes with the data; videos know none); `dis` (OpenCV);
    `raft_large`, `raft_small` (torchvision); `ptlflow:NAME` (any model of ptlflow); `midway:NAME_OR_FOLDER` (a
    checkpoint with a flow head); or `files` that were computed before."""

    weights: str | None = None
    """Of RAFT and ptlflow: a file, or `random` for tests; of ptlflow also one of its own names, such as `sintel`. null:
    torchvision's weights, downloaded if need be, and ptlflow's `things`."""

    updates: int | None = Field(default=None, ge=1)
    """Updates of RAFT (null: 12; PooDLe takes 24, FlowE's port 30) or of a checkpoint whose flow head has any (null: as
    it was trained)."""

    path: Path | None = None
    """For `files`: a folder that mirrors the frames' names, with FOLDER/FIRST_SECOND.flo (or .npy, .npz, .png, .pfm,
    .flo5) for every pair: the flow from frame 1 of `clip` to frame 16, counted from 0, is `clip/1_16.flo`, and
    the flow back `clip/16_1.flo`."""

    cache: Path | None = None
    """Folder that keeps what was computed, in 16 bits, for this run and others; several processes may share it. null:
    recomputed every time."""

    cache_gib: float = Field(default=20.0, gt=0)
    """Size that the cache may have; what was not used for longest goes first."""

    occlusion: Literal["none", "forward_backward", "ddflow"] = "none"
    """By what flow there and back tell that a pixel is hidden in the other frame, and so is not valid:
    `forward_backward`, the distance between where they lead and where they began (FlowE); `ddflow`, that distance
    compared with how long they are (DDFlow, PooDLe). Where the data know what is hidden, they say so themselves."""

    occlusion_pixels: float = Field(default=FLOWE_PIXELS, gt=0)
    """Largest distance in pixels that `forward_backward` lets pass."""

    occlusion_slope: float = Field(default=DDFLOW_SLOPE, ge=0)
    """What `ddflow` lets pass of the squared lengths, alpha 1; PooDLe takes 0.1, UFlow 0.01."""

    occlusion_offset: float = Field(default=DDFLOW_OFFSET, ge=0)
    """Squared pixels that `ddflow` always lets pass, alpha 2."""

    @model_validator(mode="after")
    def _is_known(self) -> FlowProviderSettings:
        prefixes = (PTLFLOW, MIDWAY)
        named = any(self.provider.startswith(prefix) and self.provider != prefix for prefix in prefixes)
        if not named and self.provider not in (WORLD, "dis", *RAFTS, FILES):
            known = (WORLD, *PEERS, f"{MIDWAY}NAME_OR_FOLDER", FILES)
            raise ValueError(f"there is no flow provider {self.provider!r}{did_you_mean(self.provider, known)}")
        return self

    @model_validator(mode="after")
    def _fits_together(self) -> FlowProviderSettings:
        name = f"provider={self.provider}"
        if (self.provider == FILES) != (self.path is not None):
            raise ValueError(f"the provider `files` and a path go together, got {name} and path={self.path}")
        if self.weights is not None and not self.provider.startswith((*RAFTS, PTLFLOW)):
            raise ValueError(f"{name} takes no weights, got weights={self.weights}; set it to null")
        if self.updates is not None and not self.provider.startswith((*RAFTS, MIDWAY)):
            raise ValueError(f"{name} makes no updates, got updates={self.updates}; set it to null")
        if self.cache is not None and self.provider in (WORLD, FILES):
            raise ValueError(f"{name} computes nothing that a cache could keep; set cache to null")
        return self


def open_flow_provider(settings: FlowProviderSettings, *, device: torch.device | str = "cpu") -> FlowProvider | None:
    """Make the provider that settings name, with its cache if they ask for one; None for `world`: its data bring flow.

    Torch's random state is preserved. Errors name a package, a model, its weights or flow head, or files that are
    missing, and a cache that is another provider's.
    """
    name = settings.provider
    provider: FlowProvider | None = None
    if name.startswith(MIDWAY):
        provider = MidwayFlow(name.removeprefix(MIDWAY), updates=settings.updates, device=device)
    elif settings.path is not None:
        provider = FilesFlow(settings.path)
    elif name != WORLD:
        weights = "" if settings.weights is None else f"={from_home(Path(settings.weights))}"
        try:
            peer = make_peer(f"{name}{weights}", device=device, download=True)
        except ValueError as error:
            raise ValueError(f"{error}. Here weights are named by data.flow.weights") from error
        if isinstance(peer, RAFT) and settings.updates is not None:
            peer.updates = peer.settings["updates"] = settings.updates
        provider = (RaftFlow if isinstance(peer, RAFT) else PeerFlow)(peer, device)
    if provider is None or settings.cache is None:
        return provider
    return CachedFlow(provider, settings.cache, int(settings.cache_gib * 2**30))
