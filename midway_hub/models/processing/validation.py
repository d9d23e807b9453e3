"""Validation of the tensors that go into a network, and of the results that come out."""

import math
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.transfer import Download
from midway_hub._utils.warnings import warn_user
from midway_hub.media.arrays import FLOATS, bounds, check_dense_tensor
from midway_hub.models.processing.normalisation import Normalisation

USUAL = 8.0
"""Frames normalised with ImageNet's statistics lie within 3 of 0; random normal test inputs within 8."""

PROCESSOR_HINT = "MidwayImageProcessor converts images to such tensors"
FUNCTIONS_HINT = (
    "For paths, PIL images and arrays, call midway_hub.flow, segment, track, embed or motion with model=net, such as "
    'midway_hub.flow("a.png", "b.png", model=net); or convert them with net.image_processor, a MidwayImageProcessor'
)


def lengths(vectors: Tensor) -> Tensor:
    """Return the lengths (B, ...) of vectors (B, 2, ...), such as flow; torch's own norm over that axis takes a hundred
    times as long on a CPU."""
    return torch.hypot(vectors[:, 0], vectors[:, 1])


def is_recorded(*tensors: Tensor) -> bool:
    """Whether values cannot be looked at, since what is computed is being traced, compiled or transformed."""
    recording = torch.compiler.is_compiling() or torch.jit.is_tracing()
    return recording or any(map(torch._C._functorch.is_functorch_wrapped_tensor, tensors))


def sizes_are_free() -> bool:
    """Whether sizes are being recorded as unknowns, which no branch may look at: in tracing and export."""
    return torch.jit.is_tracing() or torch.compiler.is_exporting()


_deferred: ContextVar[list[tuple[Download, float]] | None] = ContextVar("deferred", default=None)


@contextmanager
def deferred_checks() -> Iterator[Callable[[], bool]]:
    """Let the checks of values pass without waiting for a GPU. Yield a function that tells later whether they hold."""
    checks: list[tuple[Download, float]] = []
    with _deferred.set(checks):
        yield lambda: all((extremes.wait().abs() < limit).all() for extremes, limit in checks)


def _defer(values: Tensor, limit: float) -> bool:
    """Within `deferred_checks`, queue the check that all magnitudes are below a limit, and return True."""
    checks = _deferred.get()
    if checks is not None:
        checks.append((Download(torch.stack([values.amin(), values.amax()]).detach()), limit))
    return checks is not None


def need_finite(values: Tensor | np.ndarray, name: str, *, where: str = "") -> None:
    """Refuse results that hold NaN or infinity, before a file, a picture or a number is made of them.

    It costs one synchronisation, so it is called once per batch, and not by what training runs. Nothing is
    refused while values cannot be looked at, as in `torch.compile`. The error calls them `name`, and may say `where`.
    """
    if isinstance(values, Tensor):
        if not values.numel() or is_recorded(values) or _defer(values, math.inf):
            return
        if all(map(math.isfinite, bounds(values))):
            return
        broken, total = int((~torch.isfinite(values)).sum()), values.numel()
    else:
        broken, total = values.size - int(np.count_nonzero(np.isfinite(values))), values.size
        if not broken:
            return
    raise ValueError(
        f"{name} contains {broken} values that are NaN or infinite{where or f', out of {total}'}. float16 can "
        "overflow, so try float32; if it happens in float32, check the weights with `midway-hub verify`"
    )


# Frames that users hand to a network
def check_frames(
    frames: object,
    *,
    name: str,
    axes: Sequence[int],
    channels: int,
    multiple: int,
    device: torch.device,
    normalisation: Callable[[], Normalisation],
) -> None:
    """Refuse anything but normalised float frames of a size that the patch grid covers, where the network is.

    While a tracer records, nothing is looked at: sizes and values are those of its example alone. `axes` are 4
    for images (B, C, H, W), 5 for clips (B, T, C, H, W); `multiple` is the patch size; `normalisation` says how frames
    are normalised for the network.
    """
    if not isinstance(frames, Tensor):
        raise TypeError(f"{name} must be a normalised tensor, got {type(frames).__name__}. {FUNCTIONS_HINT}")
    if torch.jit.is_tracing():
        return
    check_dense_tensor(frames, name)
    shape = tuple(frames.shape)
    layouts = " or ".join({4: f"(B, {channels}, H, W)", 5: f"(B, T, {channels}, H, W)"}[count] for count in axes)
    if frames.ndim not in axes or shape[-3] != channels:
        raise ValueError(f"{name} must have shape {layouts}, got {shape}; {PROCESSOR_HINT}")
    if 0 in shape:
        raise ValueError(f"{name} is empty: shape {shape}; pass at least one frame of at least {multiple}×{multiple}")
    if frames.dtype not in FLOATS:
        raise ValueError(f"{name} must be normalised floats of 16 to 64 bits, got {frames.dtype}; {PROCESSOR_HINT}")
    check_size(shape[-2], shape[-1], name=name, multiple=multiple)
    if frames.device != device:
        raise ValueError(f"{name} is on {frames.device}, the network on {device}; move one: frames.to({str(device)!r})")
    check_values(frames, name, normalisation)


def check_weights(weights: Tensor) -> None:
    """Refuse to compute with a network whose weights have no values, or are of a type that nothing computes with."""
    if weights.device.type == "meta":
        raise ValueError(
            "the network is on the meta device, where weights have no values; load it with from_pretrained(), or give "
            "it memory with net.to_empty(device=...) and weights with load_state_dict()"
        )
    if weights.dtype not in FLOATS:
        raise ValueError(f"the network is in {weights.dtype}, which is not supported for inference; call net.float()")


def check_pair(source: Tensor, target: Tensor) -> None:
    """Refuse a source and a target frame that differ in shape, dtype or device."""
    for what in ("shape", "dtype", "device"):
        first, second = getattr(source, what), getattr(target, what)
        if first != second:
            first, second = (tuple(each) if what == "shape" else each for each in (first, second))
            raise ValueError(f"source and target must agree in {what}, got {first} and {second}")


def check_size(height: int, width: int, *, name: str, multiple: int) -> None:
    """Refuse frames of a height or width that is not a multiple of the patch size."""
    if height % multiple or width % multiple:
        below = [max(multiple, side // multiple * multiple) for side in (height, width)]
        above = [-(-side // multiple) * multiple for side in (height, width)]
        nearest = " or ".join(f"{rows}×{columns}" for rows, columns in (below, above))
        raise ValueError(
            f"{name} of {height}×{width} pixels: both sides must be multiples of {multiple}; the nearest legal sizes "
            f"are {nearest}. MidwayImageProcessor pads any frame, and its undo() crops results back"
        )


def check_values(frames: Tensor, name: str, normalisation: Callable[[], Normalisation]) -> None:
    """Refuse values that no normalised frame has, with one synchronisation; `check_frames` describes the arguments."""
    if is_recorded(frames) or _defer(frames, max(USUAL, 2 * normalisation().largest)):
        return
    low, high = bounds(frames)
    if not (math.isfinite(low) and math.isfinite(high)):
        count = int((~torch.isfinite(frames)).sum())
        raise ValueError(f"{name} contains {count} values that are NaN or infinite, out of {frames.numel()}")
    if 0 <= low < high <= 1 and any(normalisation().mean) and not _is_called_by_task():
        warn_user(
            f"All values of {name} lie in [0, 1], so it is probably not normalised. If so, pass "
            "net.image_processor.normalisation(frames)."
        )
    largest = max(-low, high)
    if largest > USUAL and largest > 2 * (usual := normalisation().largest):  # interpolation overshoots by less
        raise ValueError(
            f"{name} must be normalised, but has values from {low:.3g} to {high:.3g}; frames that are normalised for "
            f"this network lie within {usual:.3g} of 0. {PROCESSOR_HINT}"
        )


def _is_called_by_task() -> bool:
    """Return whether this package has prepared the frames itself. A grey frame lies in [0, 1] when normalised too.

    This runs only on the way to the warning. A flag would have to be set by every task and evaluation that calls a
    network.
    """
    modules = (frame.f_globals.get("__name__", "").split(".") for frame, _ in traceback.walk_stack(None))
    return any(parts[0] == "midway_hub" and parts[1:2] != ["models"] for parts in modules)
