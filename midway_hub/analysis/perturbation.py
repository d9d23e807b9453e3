"""Forward feature perturbation: where a patch of the source frame goes in the target frame (paper section 4.4)."""

import copy
from collections.abc import Callable, Sequence
from typing import Literal

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.analysis.tangents import make_push
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.outputs import Motion
from midway_hub.models.processing.validation import need_finite

Measure = Literal["alignment", "gain"]
Score = Literal["cosine", "share"]
Progress = Callable[[int, int], None]
TINY = 1e-30  # what lengths are divided by at least
HALF = (torch.float16, torch.bfloat16)


@torch.no_grad()
def perturbation_heatmaps(
    net: MidwayNetwork,
    motion: Motion,
    tokens: Sequence[int] | None = None,
    *,
    level: int | None = None,
    draws: int = 16,
    seed: int = 0,
    score: Score | None = None,
    chunk: int | None = None,
    progress: Progress | None = None,
) -> Tensor:
    """Heatmaps of where source patches go: the forward predictor's response to a perturbed patch.

    A random direction r is attached as tangent to one source token, motion latents held fixed, and pushed through the
    level's forward predictor by forward-mode differentiation; a target token's score is the cosine similarity of r and
    that token's tangent, averaged over draws. All patches share the draws. They are orthogonal, which lowers the
    variance, especially in narrow networks.

    Warping and projected predictors preserve directions, so the cosine is high wherever any trace of r arrives. Their
    score is the share of r that reaches the target token: the dot product of r and the tangent, for an r that leaves
    the token's position channels alone.

    Args:
        net: A network with dynamics.
        motion: `net.infer_motion(source, target)` for one pair of frames.
        tokens: Source patches, row by row from 0 (the CLS token does not count); default: all.
        level: Encoder block whose prediction is used; default: the finest.
        draws: Random directions per patch.
        seed: Of the directions.
        score: `"cosine"` or `"share"`; default: as described above. Warping predictors have only the latter.
        chunk: Directions pushed through at once, which bounds memory; default: chosen for speed.
        progress: Called before the first chunk and after each, with the directions done and their total. It may raise
            to cancel.

    Returns:
        (len(tokens), h, w); cosines are between -1 and 1.

    Raises:
        ValueError: A level, token or number is out of range, the motion is not of one pair, or heatmaps are not finite.
    """
    tokens, index = _checked(motion, tokens, level, draws=draws, chunk=chunk)
    scores = ("share",) if net.config.has_warp_dynamics else ("cosine", "share")
    if score not in (None, *scores):
        raise ValueError(f"score must be {' or '.join(scores)} for this network, got {score!r}")
    if net.config.has_warp_dynamics:
        return _carried(net, motion, index, tokens)
    is_cosine = score == "cosine" if score else net.config.projection_dim is None

    def measure(along: Tensor, length: Tensor) -> Tensor:
        return along / length.clamp_min(TINY) if is_cosine else along

    dim = (motion.source if is_cosine else motion.predicted)[index].shape[-1]
    directions = random_directions(draws, dim, seed=seed)
    return _finished(_summed(net, motion, index, tokens, directions, measure, chunk, progress) / draws, motion)


def random_directions(draws: int, dim: int, *, seed: int) -> Tensor:
    """Draw random unit vectors, orthogonal within each consecutive group of `dim`.

    Args:
        draws: Number of vectors.
        dim: Their dimension.
        seed: Of a private generator.

    Returns:
        (draws, dim) float64, on the CPU.
    """
    generator = torch.Generator().manual_seed(seed)
    counts = [min(dim, draws - start) for start in range(0, draws, dim)]
    drawn = (torch.randn(dim, count, generator=generator, dtype=torch.float64, device="cpu") for count in counts)
    return torch.cat([torch.linalg.qr(each).Q.T for each in drawn])


@torch.no_grad()
def jacobian_heatmaps(
    net: MidwayNetwork,
    motion: Motion,
    tokens: Sequence[int] | None = None,
    *,
    level: int | None = None,
    measure: Measure = "alignment",
    chunk: int | None = None,
    progress: Progress | None = None,
) -> Tensor:
    """Heatmaps of where source patches go, without random draws: from the predictor's whole Jacobian.

    With J the D×D Jacobian of a target token by a source token and r ~ N(0, I), E[r·Jr] = tr J, E|Jr|² = |J|²_F and
    E|r|² = D, so `"alignment"`, tr J / (√D |J|_F), is what the average cosine of `perturbation_heatmaps` tends to:
    both r·Jr and |Jr| hardly vary at these widths. `"gain"` is |J|_F / √D, how much of a perturbation arrives,
    turned or not; it is at least 0. D directions per patch are pushed through, so this costs D / draws times as much.

    Args:
        net: A network with dynamics.
        motion: `net.infer_motion(source, target)` for one pair of frames.
        tokens: Source patches, row by row from 0 (the CLS token does not count); default: all.
        level: Encoder block whose prediction is used; default: the finest.
        measure: `"alignment"` or `"gain"`.
        chunk: Directions pushed through at once, which bounds memory; default: chosen for speed.
        progress: Called before the first chunk and after each, with the directions done and their total. It may raise
            to cancel.

    Returns:
        (len(tokens), h, w).

    Raises:
        ValueError: The measure is unknown; otherwise as `perturbation_heatmaps`.
    """
    if measure not in ("alignment", "gain"):
        raise ValueError(f"measure must be 'alignment' or 'gain', got {measure!r}")
    tokens, index = _checked(motion, tokens, level, draws=1, chunk=chunk)
    if net.config.has_warp_dynamics:
        return _carried(net, motion, index, tokens)
    dim = motion.source[index].shape[-1]
    trace, square = _summed(
        net,
        motion,
        index,
        tokens,
        torch.eye(dim, dtype=torch.float32, device="cpu"),
        lambda along, length: torch.stack([along, length.square()], dim=-1),
        chunk,
        progress,
    ).unbind(-1)
    norm = (square / dim).sqrt()
    return _finished(norm if measure == "gain" else trace / (dim * norm).clamp_min(TINY), motion)


def heatmaps_to_pixels(heatmaps: Tensor, size: tuple[int, int]) -> Tensor:
    """Upsample heatmaps bilinearly between patch centres.

    Args:
        heatmaps: (..., h, w).
        size: Height and width of the frame.

    Returns:
        (..., height, width).
    """
    flat = heatmaps.reshape(-1, 1, *heatmaps.shape[-2:])
    large = F.interpolate(flat, size=size, mode="bilinear", align_corners=False)
    return large.reshape(*heatmaps.shape[:-2], *size)


def _summed(
    net: MidwayNetwork,
    motion: Motion,
    index: int,
    tokens: Sequence[int],
    directions: Tensor,
    score: Callable[[Tensor, Tensor], Tensor],
    chunk: int | None,
    progress: Progress | None,
) -> Tensor:
    """Push directions (K, D) through the predictor from each of T tokens, and add up scores over them: (T, N, ...).

    `score` maps the part of a tangent along its direction, and the tangent's length, both (..., N), to a score.
    """
    total = len(tokens) * len(directions)
    if progress is not None:
        progress(0, total)
    source = _widened(motion.source[index])
    predictor = net.dynamics.levels[str(motion.levels[index])]
    if net.dtype in HALF:
        predictor = copy.deepcopy(predictor).float()

    # The derivatives are accumulated in place, which needs one dtype throughout.
    with torch.autocast(source.device.type, enabled=False):
        latents = _widened(net.dynamics.motion_proj(motion.latents[index].to(net.dtype)))
        push = make_push(predictor, latents, source, directions=total)
        chunk, directions = chunk or push.chunk, directions.to(source.dtype).to(source.device)
        dim = directions.shape[-1]  # projected dynamics have further channels, for positions
        heatmaps = []
        done = 0
        for some in torch.tensor(list(tokens), device=source.device).split(max(1, chunk // len(directions))):
            sums = torch.zeros((), device=source.device, dtype=source.dtype)
            for few in directions.split(chunk):
                moved = push(some + 1, F.pad(few, (0, source.shape[-1] - dim)))[:, 1:, :dim]
                done += len(moved)
                if progress is not None:
                    progress(done, total)
                along = torch.bmm(moved, few.repeat(len(some), 1)[..., None]).squeeze(-1)
                scores = score(along, torch.linalg.vector_norm(moved, dim=-1))
                sums = sums + scores.unflatten(0, (len(some), len(few))).sum(dim=1)
            heatmaps.append(sums)
    return torch.cat(heatmaps)


def _carried(net: MidwayNetwork, motion: Motion, index: int, tokens: Sequence[int]) -> Tensor:
    latents = _widened(motion.latents[index])
    with torch.autocast(latents.device.type, enabled=False):
        return _finished(net.dynamics.transport(latents, motion.grid)[0, list(tokens)], motion)


def _finished(scores: Tensor, motion: Motion) -> Tensor:
    """Turn scores (T, N) into heatmaps (T, h, w)."""
    heatmaps = scores.unflatten(1, motion.grid)
    need_finite(heatmaps, "a heatmap")
    return heatmaps


def _widened(tensor: Tensor) -> Tensor:
    """Return half precision as float32: so the predictor can be linearised, which outweighs what halves save."""
    return tensor.float() if tensor.dtype in HALF else tensor


def _checked(
    motion: Motion, tokens: Sequence[int] | None, level: int | None, *, draws: int, chunk: int | None
) -> tuple[Sequence[int], int]:
    """Return the tokens and the level's place among the motion's, or refuse."""
    if motion.target_context.ndim != 3 or motion.target_context.shape[0] != 1:
        shape = tuple(motion.target_context.shape)
        raise ValueError(f"motion must be of a single pair of frames, got target_context of shape {shape}")
    level = motion.levels[-1] if level is None else level
    if level not in motion.levels:
        raise ValueError(f"level {level} is not one of the network's levels {motion.levels}")
    patches = motion.grid[0] * motion.grid[1]
    tokens = range(patches) if tokens is None else tokens
    if not len(tokens) or not all(0 <= token < patches for token in tokens):
        raise ValueError(
            f"tokens must be from 0 to {patches - 1}, patches of the {motion.grid} grid, got {list(tokens)}"
        )
    if draws < 1 or (chunk is not None and chunk < 1):
        raise ValueError(f"draws and chunk must be at least 1, got {draws} and {chunk}")
    return tokens, motion.levels.index(level)


def without_gates(net: MidwayNetwork) -> MidwayNetwork:
    """Return a network that computes with the same weights, but whose forward predictors have no gating units.

    Every gate counts as 1, in the predictions and in all that is computed from them: the motion of finer levels. It is
    the network that `config.gating = False` describes, and shares the memory of the weights.

    Args:
        net: A network with dynamics.

    Returns:
        The ungated network, with gradients switched off.

    Raises:
        ValueError: The network has no dynamics.
    """
    if not net.config.dynamics:
        raise ValueError("this checkpoint has only an encoder; gating units are part of the dynamics")
    config = copy.deepcopy(net.config)
    config.gating = False
    ungated = MidwayNetwork(config, copy.deepcopy(net.student) if config.encoder else None)
    kept = {
        key: value for key, value in net.state_dict().items() if not (key.startswith("dynamics.") and ".gates." in key)
    }
    ungated.load_state_dict(kept, assign=True)
    ungated.image_processor = net.image_processor
    return ungated.requires_grad_(False).train(net.training)
