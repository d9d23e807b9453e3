"""Label propagation: an encoder's features are measured by where they carry the labels of a video's first frame."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from midway_hub import MidwayNetwork
from midway_hub.analysis.propagation import (
    Encoder,
    FeatureSource,
    FrameEncoder,
    fitted_protocol,
    network_features,
    propagate_keypoints,
    propagate_labels,
)
from midway_hub.analysis.propagation_protocols import (
    PropagationProtocol,
    draw_keypoints,
    object_palette,
    overlay_objects,
)
from midway_hub.hub.verify import describe_network, weights_digest
from midway_hub.media.drawing import strip
from midway_hub.media.files import whole_file
from midway_hub.media.labels import label_map, object_numbers
from midway_hub.models import encoders
from midway_hub.models.devices import checked_device
from midway_hub.models.encoders.conv import ConvNetwork
from midway_hub.models.encoders.libraries import ANY_SIZE, load_timm
from midway_hub.models.precision import best_precision, checked_precision
from midway_hub.processing.processor import normalisation
from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.labelled_videos import VIP_CLASSES, LabelledSequence, SequenceSet, joint_positions
from midway_hub.training.evaluation.loop import Lines, Options, Rows, evaluate, part, shown
from midway_hub.training.evaluation.propagation_scores import (
    DavisScores,
    PoseScores,
    davis_scores,
    normalised_distances,
    pose_scores,
    score_frame,
)
from midway_hub.training.evaluation.segmentation import SegmentationMeter, SegmentationResult

TIMM = "timm:"
MEASURED = "encoder"

logger = logging.getLogger("midway_hub")


# -- encoders ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MeasuredEncoder:
    """An encoder to propagate labels with."""

    name: str  # what tables call it
    encode: Encoder  # normalised frames (1, 3, H, W) to features (1, D, h, w); a `FrameEncoder` says how they are made
    settings: Mapping[str, Any]  # weights, features, layer, what frames must be, precision, device; JSON-able
    device: torch.device


def load_encoder(
    name: str, *, features: FeatureSource = "teacher", layer: int = -1, device: str = "cpu", dtype: str = "float32"
) -> MeasuredEncoder:
    """Load a checkpoint of this package, or `timm:NAME` with the weights that timm gives it.

    Raises:
        ValueError: An unknown name, precision, layer or kind of features.
    """
    precision = best_precision(device) if checked_precision(dtype) == "best" else getattr(torch, dtype)
    if not name.startswith(TIMM):
        network = encoders.load_encoder(name, device=device, dtype=precision)
        if isinstance(network, ConvNetwork):
            return maps_encoder(network, name=name, layer=layer)
        return network_encoder(network, name=name, features=features, layer=layer)
    place = checked_device(device)
    module = load_timm(name.removeprefix(TIMM))
    return module_encoder(module.to(place, precision).eval(), name=name, layer=layer)


def network_encoder(
    network: MidwayNetwork, *, name: str, features: FeatureSource = "teacher", layer: int = -1
) -> MeasuredEncoder:
    encode = network_features(network, features, layer=layer)
    settings = {"features": features, "layer": layer, "frames": encode.described(), **describe_network(network)}
    return MeasuredEncoder(f"{name} {features} {layer}", encode, settings, network.device)


def maps_encoder(network: ConvNetwork, *, name: str, layer: int = -1) -> MeasuredEncoder:
    """Take a map, from 0 or backwards from -1, of a convolutional encoder that a run exported."""
    count = len(network.dims)
    if not -count <= layer < count:
        raise ValueError(
            f"layer {layer} is out of range: {name} has {count} feature maps, indexed from 0 (or from -1 for the last)"
        )
    encode = FrameEncoder(
        lambda frames: network.encode(frames.to(network.dtype), layers=[layer]).layers[0], multiple=network.strides[-1]
    )
    return _described(network, encode, name, features="maps", layer=layer)


def module_encoder(module: nn.Module, *, name: str, layer: int = -1) -> MeasuredEncoder:
    """Take the features of a model of timm's, through its final norm where it has one for them.

    Frames are normalised by the mean and standard deviation of the model's `pretrained_cfg`. Their sides are whole
    patches, or whole steps of the coarsest map that a convolutional model makes. A model of a fixed size, whose kind
    cannot take others, gets frames of that size, whatever their proportions.

    Args:
        layer: Block or stage from 0; negatives from the last.

    Raises:
        ValueError: It is in training mode, has no `forward_intermediates` or `pretrained_cfg`, takes no RGB frames, or
            its `pretrained_cfg` normalises by something that is not a mean and standard deviation.
    """
    config: Any = getattr(module, "pretrained_cfg", None)
    if not hasattr(module, "forward_intermediates") or not config or module.training:
        raise ValueError(
            f"{name} must be a timm model with forward_intermediates and pretrained_cfg, in eval mode (model.eval())"
        )
    channels, height, width = config["input_size"]
    if channels != 3:
        raise ValueError(f"{name} takes {channels} input channels; choose an RGB model with 3")
    try:
        own = normalisation(config["mean"], config["std"])
    except ValueError as error:
        raise ValueError(f"the pretrained_cfg of {name}: {error}") from error
    size = (height, width) if config.get("fixed_input_size") and not _takes_any_size(module) else None
    if size is not None:
        logger.warning("%s accepts only %d×%d pixels; frames are resized to that", name, *size)
    steps = [int(info["reduction"]) for info in getattr(module, "feature_info", None) or () if "reduction" in info]
    encode = FrameEncoder(_timm_features(module, name, layer), own, multiple=max(steps, default=1), size=size)
    return _described(module, encode, name, features="timm", layer=layer, tag=config.get("tag"))


def _described(module: nn.Module, encode: FrameEncoder, name: str, *, layer: int, **settings: Any) -> MeasuredEncoder:
    weights = next(module.parameters())
    settings |= {
        "layer": layer,
        "frames": encode.described(),
        "weights": name,
        "sha256": weights_digest(module),
        "dtype": str(weights.dtype).removeprefix("torch."),
        "device": str(weights.device),
        **encode.normalisation.to_dict(),
    }
    return MeasuredEncoder(f"{name} {layer}", encode, settings, weights.device)


def _takes_any_size(module: nn.Module) -> bool:
    parts = (module, getattr(module, "patch_embed", None))
    return any(getattr(part, ANY_SIZE, False) for part in parts) or not getattr(parts[1], "strict_img_size", True)


def _timm_features(module: nn.Module, name: str, layer: int) -> Encoder:
    dtype = next(module.parameters()).dtype

    def encode(frames: Tensor) -> Tensor:
        options: dict[str, Any] = {"indices": [layer], "stop_early": True, "intermediates_only": True}
        try:
            try:
                found = module.forward_intermediates(frames.to(dtype), norm=True, **options)  # type: ignore[operator]
            except AssertionError as error:  # some kinds have no norm for them
                if "norm" not in str(error):
                    raise
                found = module.forward_intermediates(frames.to(dtype), norm=False, **options)  # type: ignore[operator]
        except (AssertionError, RuntimeError) as error:
            if isinstance(error, torch.OutOfMemoryError):
                raise
            height, width = frames.shape[-2:]
            raise ValueError(f"{name}, layer {layer}, cannot encode a frame of {height}×{width}: {error}") from error
        return found[0]

    return encode


# -- one video ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Propagation:
    """A video whose first frame's labels an encoder carries on; what was found is kept in a folder, if there is one."""

    encoder: MeasuredEncoder
    item: LabelledSequence
    protocol: PropagationProtocol
    folder: Path | None
    panels: list[tuple[str, Image.Image]]  # of the first, middle and last frame, filled in on the way

    def labels(self, first: np.ndarray) -> Iterator[tuple[int, np.ndarray]]:
        """Yield number and label map (H, W) of every frame."""
        frames, device = self.item.frames, self.encoder.device
        found = propagate_labels(self.encoder.encode, frames, first, self.protocol, device=device)
        for number, labels in enumerate(found):
            if self.folder is not None:
                label_map(labels, object_palette()).save(self.folder / f"{frames[number].stem}.png")
            self.show(number, len(frames), labels, overlay_objects)
            yield number, labels

    def show(self, number: int, count: int, found: np.ndarray, draw: Callable[..., Image.Image]) -> None:
        """Draw what was found in one of `count` frames, if it is one of those to be shown."""
        if number in (0, count // 2, count - 1):
            self.panels.append((f"{self.item.name}, frame {number}", draw(self.item.frame(number), found)))


def measure_objects(video: Propagation) -> dict[str, Any]:
    """DAVIS: J and F of each object in all frames but the first and the last."""
    item = video.item
    if len(item) < 3:
        reason = f"has {len(item)} frames; at least 3 are needed, because the first and last are not scored"
        raise SampleError(item.name, reason, always=True)
    first = item.label_map(0)
    try:
        ids = object_numbers(first, item.labels[0])
    except ValueError as error:
        raise SampleError(item.name, str(error), always=True) from error
    found = [
        score_frame(labels, item.label_map(number), ids)
        for number, labels in video.labels(first)
        if 0 < number < len(item) - 1
    ]
    objects: list[dict[str, Any]] = [
        {"id": label, "j": [j[place] for j, _ in found], "f": [f[place] for _, f in found]}
        for place, label in enumerate(ids)
    ]
    return {"frames": len(item), "jf_mean": davis_scores(objects).jf_mean, "objects": objects}


def measure_parts(video: Propagation) -> dict[str, Any]:
    """VIP: which class was taken for which in all labelled frames, the first one included, as CropMAE's code does."""
    item, meter = video.item, SegmentationMeter(VIP_CLASSES)
    for number, labels in video.labels(item.label_map(0)):
        if number in item.labels:
            meter.update(labels, item.label_map(number), name=f"{item.name}, frame {number}")
    return {"frames": len(item), "labelled": len(item.labels), "state": meter.state()}


def measure_joints(video: Propagation) -> dict[str, Any]:
    """JHMDB: how far off each joint is in all frames but the first."""
    truth, encoder = joint_positions(video.item.labels[0]), video.encoder
    frames = video.item.frames[: len(truth)]
    truth = truth[: len(frames)]
    found = np.stack(list(propagate_keypoints(encoder.encode, frames, truth[0], video.protocol, device=encoder.device)))
    if video.folder is not None:
        with whole_file(video.folder / "joints.npy") as partial:
            np.save(partial, found.astype(np.float32))
    for number, joints in enumerate(found):
        video.show(number, len(found), joints, draw_keypoints)
    return {"frames": len(frames), "distances": normalised_distances(found, truth)}


MEASURES = {"davis": measure_objects, "vip": measure_parts, "jhmdb": measure_joints}


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PropagationEvaluation:
    """An evaluation of label propagation."""

    dataset: str
    task: str  # `davis`, `vip` or `jhmdb`
    sequences: int  # videos that were measured
    of: int  # that the dataset has
    propagation: dict[str, Any]  # the protocol, its name first, with the normalisation that the encoder's frames got
    numbers: DavisScores | SegmentationResult | PoseScores  # DAVIS: J&F, J, F. VIP: mIoU. JHMDB: PCK. In percent
    encoder: str  # what tables call the encoder
    settings: dict[str, Any]  # what the numbers depend on beside: weights, features, layer, precision, device


def evaluate_propagation(
    encoder: MeasuredEncoder, dataset: SequenceSet, protocol: PropagationProtocol, **options: Unpack[Options]
) -> PropagationEvaluation:
    """Propagate the labels of every video's first frame, and measure them in the others.

    The folder of the evaluation also gets predictions/: indexed PNGs in DAVIS' naming, for JHMDB joints.npy.

    Args:
        protocol: How labels are propagated; the encoder's frames are of its own patches and normalisation.
    """
    rules, out = fitted_protocol(protocol, encoder.encode), options.get("out")

    def measure(name: str, item: LabelledSequence, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        folder = None if out is None else out / "predictions" / item.name
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
        video = Propagation(encoder, item, rules, folder, [])
        try:
            return MEASURES[dataset.task](video), strip(video.panels) if drawn else None
        except ValueError as error:
            raise ValueError(f"{item.name}: {error}") from error

    def gather(lines: Lines) -> PropagationEvaluation:
        found = lines[MEASURED]
        counts, numbers = (len(found), len(dataset)), _pooled(dataset.task, found)
        about = encoder.name, dict(encoder.settings)
        return PropagationEvaluation(dataset.name, dataset.task, *counts, asdict(rules), numbers, *about)

    shared = {"propagation": asdict(rules)}
    return evaluate("propagation", dataset, {MEASURED: encoder.settings}, measure, gather, protocol=shared, **options)


def _pooled(task: str, videos: Sequence[Mapping[str, Any]]) -> DavisScores | SegmentationResult | PoseScores:
    if task == "davis":
        return davis_scores([each for video in videos for each in video["objects"]])
    if task == "jhmdb":
        joints = zip(*(video["distances"] for video in videos), strict=True)
        return pose_scores([[away for some in joint for away in some] for joint in joints])
    meter = SegmentationMeter(VIP_CLASSES)
    for video in videos:
        meter.merge(video["state"])
    return meter.result()


def propagation_table(result: PropagationEvaluation) -> Rows:
    """Return the numbers in percent, one row, under the protocol's name, and how frames came to the encoder."""
    numbers = result.numbers
    if isinstance(numbers, DavisScores):
        header = ["J&F", "J mean", "J recall", "J decay", "F mean", "F recall", "F decay", "objects"]
        values = [shown(numbers.jf_mean)]
        for each in (numbers.j, numbers.f):
            values += [shown(each.mean), shown(each.recall), shown(each.decay)]
        values.append(str(numbers.objects))
    elif isinstance(numbers, PoseScores):
        header = [*(f"PCK@{limit}" for limit in numbers.pck), "joints"]
        values = [*map(shown, numbers.pck.values()), str(numbers.keypoints)]
    else:
        header, values = ["mIoU", "pixel accuracy"], [shown(numbers.miou), shown(numbers.accuracy)]
    title = f"{result.dataset}, {part(result.sequences, result.of, 'videos')}, protocol {result.propagation['name']}"
    return Rows(title, ["features", *header, "frames"], [[result.encoder, *values, _frames(result)]])


def _frames(result: PropagationEvaluation) -> str:
    """Say how frames came to the encoder: of which patches or size, and what they were normalised by."""
    asked = result.settings.get("frames") or {"multiple": 1, "size": None}
    sides = f"{asked['multiple']}s" if asked["size"] is None else "x".join(map(str, asked["size"]))
    mean, std = (" ".join(f"{value:.4g}" for value in result.propagation[key]) for key in ("image_mean", "image_std"))
    return f"{sides}, mean {mean}, std {std}"
