"""Estimators of flow by others, to see beside a network's: OpenCV's DIS, torchvision's RAFT and ptlflow's models."""

import copy
import threading
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.plugins import import_extra
from midway_hub.media.arrays import frame_tensor
from midway_hub.models.layers.windows import pad_to, round_up
from midway_hub.models.running.devices import checked_device
from midway_hub.registry import FLOW_BASELINES

RAFTS = ("raft_large", "raft_small")
RAFT_UPDATES = 12  # iterations by default, as in torchvision
RAFT_LEAST_SIDE = 128  # below, its coarsest correlation map has no two rows
RAFT_MULTIPLE = 8
SEED = 0
RANDOM = "random"
PTLFLOW = "ptlflow:"
PEERS = (*FLOW_BASELINES, f"{PTLFLOW}NAME")
"""What `make_peer` takes; RAFT and ptlflow's models also as NAME=FILE, with weights of one's own."""


class FlowPeer(Protocol):
    """Something that estimates optical flow between two frames; `name` is for tables, `settings` for records
    (JSON-able)."""

    name: str
    settings: dict[str, Any]

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Map frames (H, W, 3) uint8 RGB to the flow between them, (2, H, W) float32 in pixels, x then y."""
        ...


def is_peer(text: str) -> bool:
    """Return whether a name is one that `make_peer` takes."""
    return text.partition("=")[0] in PEERS or text.startswith(PTLFLOW)


def make_peer(text: str, *, device: torch.device | str = "cpu", download: bool = False) -> FlowPeer:
    """Make an estimator by its name: `dis`, `raft_large`, `raft_small`, `ptlflow:NAME`, or with weights `NAME=FILE`.

    RAFT without a file takes torchvision's weights, which are downloaded where `download` allows it: those of
    `raft_small` were trained on FlyingChairs and FlyingThings, those of `raft_large` finetuned on Sintel, KITTI and
    HD1K too, so that its numbers there are of data it has seen. ptlflow gets its own weights, each model's under its
    authors' licence. An ImportError names a package that is missing.
    """
    name, _, weights = text.partition("=")
    return build_peer(name, weights=weights, device=device, download=download)


def build_peer(
    name: str, *, weights: str, device: torch.device | str, download: bool, updates: int = RAFT_UPDATES
) -> FlowPeer:
    """Do as `make_peer`, given the name and the weights separately. `updates` is the number of RAFT's iterations."""
    if name.startswith(PTLFLOW):
        return PtlFlow(name.removeprefix(PTLFLOW), weights=Path(weights) if weights else None, device=device)
    if name in RAFTS:
        size = name.removeprefix("raft_")
        return RAFT(size, weights=raft_weights(size, weights, download=download), updates=updates, device=device)
    if name != "dis":
        raise ValueError(f"unknown flow estimator {name!r}; choose from {', '.join(PEERS)}")
    if weights:
        raise ValueError(f"dis has no weights, got 'dis={weights}'; use 'dis'")
    return DIS()


class DIS:
    """OpenCV's dense inverse search (Kroeger et al., 2016), on grey frames and with the preset `medium`."""

    def __init__(self) -> None:
        self._cv2 = import_extra("cv2", "dis needs OpenCV")
        self.name = "dis"
        self.settings: dict[str, Any] = {
            "kind": "OpenCV DIS",
            "preset": "medium",
            "version": self._cv2.__version__,
            "short_side": None,
        }
        self._thread = threading.local()
        search = self._search((0, 0))
        self._least_side = search.getPatchSize() << search.getFinestScale()

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W); see `FlowPeer`. A ValueError says where OpenCV refuses frames: they are too small."""
        height, width = first.shape[:2]
        greys = [self._cv2.cvtColor(frame, self._cv2.COLOR_RGB2GRAY) for frame in (first, second)]
        if min(height, width) < self._least_side <= max(height, width):
            # OpenCV would choose its scales by the width alone, and read outside a thin frame.
            padding = [(0, max(0, self._least_side - side)) for side in (height, width)]
            greys = [np.pad(grey, padding, mode="edge") for grey in greys]
        try:
            flow = self._search(greys[0].shape).calc(*greys, None)
        except self._cv2.error as error:
            reason = getattr(error, "err", None) or error
            raise ValueError(
                f"dis cannot process frames of {height}×{width} (height×width): {reason}. Use larger frames or "
                "another model"
            ) from None
        return np.ascontiguousarray(flow[:height, :width].transpose(2, 0, 1), dtype=np.float32)

    def _search(self, size: tuple[int, ...]) -> Any:
        """Return OpenCV's estimator for this thread and size: it keeps buffers, and adapts its settings to the size."""
        if getattr(self._thread, "size", None) != size:
            self._thread.search = self._cv2.DISOpticalFlow.create(self._cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
            self._thread.size = size
        return self._thread.search


class RAFT:
    """torchvision's RAFT (Teed and Deng, 2020), `large` or `small`, by a file of weights, or random ones, as its name
    then says.

    Frames are padded by repeating their edge to multiples of 8 and at least 128 pixels, and the flow is cropped back.
    """

    def __init__(
        self,
        size: str = "large",
        *,
        weights: Path | None = None,
        updates: int = RAFT_UPDATES,
        device: torch.device | str = "cpu",
    ) -> None:
        from torchvision.models import optical_flow

        with torch.random.fork_rng(devices=()):
            torch.default_generator.manual_seed(SEED)
            network = getattr(optical_flow, f"raft_{size}")(weights=None, progress=False)
        if weights is not None:
            _load(network, weights)
        self.network = network.eval().to(checked_device(device))
        self.updates = updates
        self.name = f"raft_{size}" if weights is not None else f"raft_{size} (random weights)"
        self.settings: dict[str, Any] = {
            "kind": f"torchvision raft_{size}",
            "weights": f"random weights (seed {SEED})" if weights is None else weights.name,
            "sha256": None if weights is None else hash_file(weights),
            "updates": updates,
            "dtype": "float32",
            "device": str(device),
            "short_side": None,
        }

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W); see `FlowPeer`."""
        height, width = first.shape[:2]
        device = next(self.network.parameters()).device
        padded = [padded_frames(frame_tensor(frame, device) / 127.5 - 1) for frame in (first, second)]
        flow = with_own_volume(self.network)(*padded, num_flow_updates=self.updates)[-1]
        return flow[0, :, :height, :width].float().cpu().numpy()


def with_own_volume(raft: Any) -> Any:
    """Return a view of torchvision's RAFT for one call: it stores the correlation volume on a submodule."""
    view = copy.copy(raft)
    view._modules = {**raft._modules, "corr_block": copy.copy(raft.corr_block)}
    return view


def padded_frames(frame: Tensor) -> Tensor:
    """Pad a frame to the size that RAFT takes, on the right and at the bottom."""
    height, width = round_up((frame.shape[-2], frame.shape[-1]), RAFT_MULTIPLE)
    return pad_to(frame, (max(height, RAFT_LEAST_SIDE), max(width, RAFT_LEAST_SIDE)))


def _load(network: torch.nn.Module, weights: Path) -> None:
    refuse_irregular(weights)
    if not weights.is_file():
        raise FileNotFoundError(f"there is no RAFT weights file {weights}; check the path")
    try:
        if weights.suffix == ".safetensors":
            network.load_state_dict(load_file(weights))
        else:
            network.load_state_dict(torch.load(weights, map_location="cpu", weights_only=True))
    except OSError:
        raise
    except Exception as error:  # of a damaged file, torch's reader and its unpickler raise what they come across
        reason = str(error)[:300] or type(error).__name__
        raise ValueError(f"{weights} is damaged or does not contain weights for this RAFT variant: {reason}") from error


class PtlFlow:
    """A model of ptlflow (Morimitsu, 2021), by its name there, such as `pwcnet`, `raft` or `sea_raft_s`.

    Weights are a checkpoint, or their name at ptlflow; default: `things`.
    """

    def __init__(self, model: str, *, weights: Path | None = None, device: torch.device | str = "cpu") -> None:
        try:
            import ptlflow
            from ptlflow.utils.io_adapter import IOAdapter
        except ImportError as error:
            raise ImportError(  # its own requirements would downgrade ours, and exclude this Python
                f"{PTLFLOW}{model} needs the package ptlflow: pip install einops 'jsonargparse<5' lightning loguru "
                f"opencv-python-headless && pip install --no-deps --ignore-requires-python ptlflow ({error})"
            ) from error
        chosen = "things" if weights is None else str(weights)
        try:
            with torch.random.fork_rng(devices=()):
                torch.default_generator.manual_seed(SEED)
                self.network = ptlflow.get_model(model, ckpt_path=None if chosen == RANDOM else chosen)
        except Exception as error:
            raise ValueError(f"ptlflow could not load the model {model!r} with weights {chosen!r}: {error}") from error
        self._device = checked_device(device)
        self.network.eval().to(self._device)
        self._adapter = IOAdapter
        self.name = f"{PTLFLOW}{model}" + (" (random weights)" if chosen == RANDOM else "")
        self.settings: dict[str, Any] = {
            "kind": f"ptlflow {model}",
            "version": ptlflow.__version__,
            "weights": f"random weights (seed {SEED})" if chosen == RANDOM else chosen,
            "sha256": hash_file(Path(chosen)) if Path(chosen).is_file() else None,
            "device": str(device),
            "short_side": None,
        }

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W); see `FlowPeer`."""
        adapter = self._adapter(output_stride=self.network.output_stride, input_size=first.shape[:2])
        # ptlflow's models take frames as OpenCV reads them, blue first.
        inputs = adapter.prepare_inputs([np.ascontiguousarray(frame[..., ::-1]) for frame in (first, second)])
        moved = {name: value.to(self._device) if torch.is_tensor(value) else value for name, value in inputs.items()}
        predictions = adapter.unscale(self.network(moved))
        return np.ascontiguousarray(predictions["flows"][0, 0].float().cpu().numpy())


def raft_weights(size: str, text: str, *, download: bool = False) -> Path | None:
    """Return the file of RAFT's weights that is meant: a file, `random` for none, or with no text torchvision's, which
    are cached or, where `download` allows it, downloaded now."""
    from torchvision.models import optical_flow

    if text:
        return None if text == RANDOM else Path(text)
    published = getattr(optical_flow, f"Raft_{size.capitalize()}_Weights").DEFAULT
    name = published.url.rpartition("/")[2]
    cached = Path(torch.hub.get_dir()) / "checkpoints" / name
    if cached.is_file():
        return cached
    advice = (
        f"pass a file as raft_{size}=FILE, or copy {name} there. For timing only, raft_{size}={RANDOM} uses random "
        "weights"
    )
    if not download:
        raise ValueError(f"the weights of raft_{size} were not found at {cached}: {advice}")
    try:
        published.get_state_dict(progress=False, check_hash=True)
    except (OSError, RuntimeError) as error:  # no connection, no room, or not the file that was published
        raise ValueError(
            f"the weights of raft_{size} were not found at {cached}, and {published.url} could not be downloaded "
            f"({error}): {advice}"
        ) from error
    return cached
