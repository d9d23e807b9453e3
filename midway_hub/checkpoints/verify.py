"""Verify a checkpoint on this machine: checksums, keys, finite weights, and stored reference ("golden") outputs."""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save_file
from torch import Tensor

from midway_hub._utils.files.atomic import whole_file
from midway_hub.hub.errors import WeightsNotFoundError
from midway_hub.hub.repository import Repository
from midway_hub.hub.weight_files import GOLDEN
from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.identity import weights_digest

SIZES = ((224, 224), (96, 160))  # heights and widths in pixels, rounded up to whole patches

POOLED = 4  # side of the grid that flow and logits are pooled to; on the CPU, as MPS needs divisible sizes

# RTOL is relative to a tensor's largest magnitude, because entries near zero are rounded as much as the others.
# Rounding in float32 moves midway_dinov2_v2's latents by about 2e-4 of it, and weights in float16 by 4e-2.
RTOL = 1e-3
ATOL = 1e-4

MIN_REVERSAL_COST = 1.01  # ratio of prediction errors from which motion latents count as having a direction
FIRST_FRAMES = (4, 44, 100, 150, 200, 220)  # of the sample clip; no pair spans a cut
GAP = 12  # frames, about half a second; the paper trains on gaps of 0.5 to 1 s
SIDE = 224  # pixels, of the central crop; the paper's training size


@dataclass(frozen=True)
class Check:
    """The result of one check. `passed` is None if there was nothing to compare with."""

    name: str
    passed: bool | None
    detail: str


def named_input(name: str, shape: tuple[int, ...]) -> Tensor:
    """Return standard normal float32 noise that depends on its name and shape alone, on any machine."""
    noise = np.random.RandomState(zlib.crc32(name.encode())).standard_normal(size=shape)
    return torch.from_numpy(noise.astype("float32"))


@torch.no_grad()
def golden_outputs(net: MidwayNetwork) -> dict[str, Tensor]:
    """Compute a few small outputs of a float32 network on named inputs, at the native and at another size.

    Args:
        net: The network, on any device.

    Returns:
        On the CPU: CLS tokens (1, D) and the first and last patch (1, 2, D) per size; latents (1, M, Dm) and
        predictions per level; pooled flow (1, 2, 4, 4) and logits (1, K, 4, 4) if the network has these heads.
    """
    outputs = {}
    patch = net.config.patch_size
    for height, width in (tuple(-(-side // patch) * patch for side in size) for size in SIZES):
        size = f"{height}x{width}"
        source, target = (
            net.encode_frame(named_input(f"{role}_{size}", (1, 3, height, width)).to(net.device))
            for role in ("source", "target")
        )
        features = net.encode(source, output_format="tokens")
        outputs[f"{size}.cls"] = features.cls
        outputs[f"{size}.patches"] = features.last[:, [1, -1]]
        if net.config.dynamics:
            motion = net.infer_motion(source, target)
            for level, latents, predicted in zip(motion.levels, motion.latents, motion.predicted, strict=True):
                outputs[f"{size}.level{level}.latents"] = latents
                outputs[f"{size}.level{level}.predicted"] = predicted[:, [0, 1, -1]]
        if net.has_flow_head:
            outputs[f"{size}.flow"] = F.adaptive_avg_pool2d(net.flow(source, target).flow.cpu(), POOLED)
        if net.has_segmentation_head:
            outputs[f"{size}.logits"] = F.adaptive_avg_pool2d(net.segment(source).logits.cpu(), POOLED)
    return {name: output.cpu().contiguous() for name, output in outputs.items()}


def save_golden(net: MidwayNetwork, directory: Path) -> None:
    """Store the golden outputs of a float32 network beside its weights; a composition's in its `bundled_folder`."""
    directory.mkdir(exist_ok=True)
    with whole_file(directory / GOLDEN) as temporary:
        save_file(golden_outputs(net), temporary, metadata={"format": "pt"})


def verify(name_or_path: str | Path, *, motion: bool = False, **kwargs: Any) -> list[Check]:
    """Load a checkpoint and test it on this machine.

    Args:
        name_or_path: As for `MidwayNetwork.from_pretrained`.
        motion: Also check on the sample clip that the dynamics beat copying, and do worse with reversed latents.
        **kwargs: For `MidwayNetwork.from_pretrained`, such as `device` and `local_files_only`.

    Returns:
        The checks, passed or not.

    Raises:
        OSError: As `MidwayNetwork.from_pretrained` does.
        ValueError: Likewise.
    """
    net = MidwayNetwork.from_pretrained(name_or_path, **kwargs)
    report = net.load_report
    assert report is not None  # from_pretrained sets it
    if report.kind == "Hub repo":  # loading does not need the golden outputs
        access = {name: kwargs[name] for name in ("cache_dir", "local_files_only", "token") if name in kwargs}
        repository = Repository(report.name, report.commit, **access)
        with suppress(WeightsNotFoundError):  # not published, or not cached while offline
            repository.fetch(Path(kwargs.get("subfolder") or "", GOLDEN).as_posix())
    with _without_tf32():
        return [*_checks(net), *(_check_motion(net) if motion else ())]


@contextmanager
def _without_tf32() -> Iterator[None]:
    """Have cuDNN convolve in float32: by default it rounds to TF32, which is coarser than the tolerance."""
    convolutions = torch.backends.cudnn.conv
    before = convolutions.fp32_precision
    convolutions.fp32_precision = "ieee"
    try:
        yield
    finally:
        convolutions.fp32_precision = before


def _checks(net: MidwayNetwork) -> Iterator[Check]:
    report = net.load_report
    assert report is not None  # from_pretrained sets it
    for file, digest in report.sha256.items():
        yield Check("checksum", True, f"{file} sha256 {digest}")
    yield Check(
        "keys",
        not report.missing and not report.unexpected,
        f"{len(net.state_dict())} tensors, none missing or unexpected",
    )
    if net.config.encoder is not None:  # its checksum was verified while the network was loaded
        yield Check("encoder", True, f"{FrozenEncoderConfig.of(net.config.encoder)}, checksum matches")
    broken = [key for key, value in net.state_dict().items() if not torch.isfinite(value).all()]
    yield Check("finite weights", not broken, ", ".join(broken) or "all")
    yield _check_any_size(net)
    yield _check_golden(net, report.directory / GOLDEN)


@torch.no_grad()
def _check_any_size(net: MidwayNetwork) -> Check:
    height, width = 101, 67
    processor = net.image_processor.with_short_side(None)
    inputs = processor(named_input("odd", (1, 3, height, width)).sigmoid())
    features = net.encode(inputs["pixel_values"].to(net.device)).last
    finite = bool(torch.isfinite(features).all())
    return Check("odd size", finite, f"a {height}×{width} frame gives {tuple(features.shape)}")


def _check_golden(net: MidwayNetwork, path: Path) -> Check:
    if not path.is_file():
        return Check("golden outputs", None, "this checkpoint has no reference outputs")
    stored = load_file(path)
    computed = golden_outputs(net)
    if stored.keys() != computed.keys():
        return Check("golden outputs", False, f"{path} belongs to a different network")

    differences = {name: float((computed[name] - stored[name]).abs().max()) for name in stored}
    matching = {name for name in stored if differences[name] < ATOL + RTOL * stored[name].abs().max()}
    failed = sorted(stored.keys() - matching)
    detail = f"{len(stored)} tensors, largest difference {max(differences.values()):.1e} on {net.device}"
    if failed:
        detail += f"; {len(failed)} out of tolerance, such as {failed[0]}"
    return Check("golden outputs", not failed, detail)


def _check_motion(net: MidwayNetwork) -> Iterator[Check]:
    errors = prediction_errors(net)
    detail = f"error {errors.predicted:.3f}, against {errors.copied:.3f} for copying"
    yield Check("prediction", errors.predicted < errors.copied, detail)
    detail = f"error {errors.reversed:.3f}, against {errors.predicted:.3f} with the right ones"
    yield Check("reversed latents", errors.reversed > MIN_REVERSAL_COST * errors.predicted, detail)


def describe_network(network: MidwayNetwork) -> dict[str, Any]:
    """Return a JSON-serialisable record of a network's source, checksum, dtype, device and input normalisation.

    Raises:
        ValueError: The network is in training mode.
    """
    if network.training:
        raise ValueError("the network is in training mode, so its outputs are not deterministic; call network.eval()")
    report = network.load_report
    return {
        "weights": report.source if report is not None else "in memory",
        "commit": report.commit if report is not None else None,
        "sha256": weights_digest(network),
        **({"heads": dict(report.heads)} if report is not None and report.heads else {}),
        **({} if network.config.encoder is None else {"encoder": network.config.encoder}),
        "dtype": getattr(network, "precision", str(network.dtype).removeprefix("torch.")),
        "device": str(network.device),
        **network.image_processor.normalisation.to_dict(),
    }


class PredictionErrors(NamedTuple):
    """One minus the cosine of predicted and true features, averaged over patches, levels and pairs."""

    predicted: float  # with the latents of the pair
    copied: float  # of the earlier frame's features, unchanged
    reversed: float  # with the latents of the reversed pair


@torch.inference_mode()
def prediction_errors(net: MidwayNetwork) -> PredictionErrors:
    """Predict the features of later frames of the sample clip, beside two controls.

    This shows without stored outputs whether the dynamics have learned motion, and were loaded as they were trained.

    Raises:
        ValueError: The network has no dynamics.
    """
    with open_video(sample_clip()) as video:
        errors = [_errors(net, _pixels(net, video.get_frames([first, first + GAP]))) for first in FIRST_FRAMES]
    return PredictionErrors(*torch.stack(errors).mean(0).tolist())


def _pixels(net: MidwayNetwork, frames: np.ndarray) -> Tensor:
    """Return the normalised central crops (T, 3, S, S) of some frames."""
    pixels = net.image_processor.with_short_side(SIDE)(clips=frames)["pixel_values"][0]
    side = min(pixels.shape[-2:])
    left = (pixels.shape[-1] - side) // 2
    return pixels[..., left : left + side].to(net.device)


def _errors(net: MidwayNetwork, pair: Tensor) -> Tensor:
    """Return the errors (3,) of the prediction, of copying, and of the prediction with reversed latents."""
    source, target = (net.encode_frame(frame[None], heads=["motion"]) for frame in pair)
    motion = net.infer_motion(source, target)
    earlier, later = (
        net.prediction_targets(net.dynamics_tokens(frame, "teacher"), motion.grid) for frame in (source, target)
    )
    copied = [earlier[level] for level in motion.levels]
    reversed_prediction = net.predict(source, net.infer_motion(target, source))

    truth = torch.stack([later[level] for level in motion.levels])[:, :, 1:].float()
    candidates = torch.stack([torch.stack(list(each)) for each in (motion.predicted, copied, reversed_prediction)])
    return 1 - F.cosine_similarity(candidates[:, :, :, 1:].float(), truth, dim=-1).flatten(1).mean(1)
