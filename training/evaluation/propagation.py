"""Evaluation of an encoder's features by propagating the labels of a video's first frame: DAVIS, VIP and JHMDB."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any, Self, Unpack

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn

from midway_hub import MidwayNetwork, propagate
from midway_hub._utils.files.arrays import save_npy
from midway_hub._utils.files.reuse import IDENTITY
from midway_hub._utils.validation import check_integer
from midway_hub.checkpoints import encoders
from midway_hub.inference.masks.keyframes import propagate_by_keyframes
from midway_hub.media.drawing import strip
from midway_hub.media.labels import IGNORE, label_map, object_numbers
from midway_hub.media.outputs import refuse_existing
from midway_hub.models.encoders.conv import ConvNetwork
from midway_hub.models.encoders.libraries import ANY_SIZE, load_timm
from midway_hub.models.processing.processor import normalisation
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.running.devices import checked_device
from midway_hub.models.running.precision import best_precision, checked_precision
from midway_hub.models.storage.identity import network_identity, weights_digest
from midway_hub.registry import FIRST_RELEASE, Release
from midway_hub.segmentation.labels.prompts import ObjectMask
from midway_hub.tracking.objects.propagation import (
    Encoder,
    FeatureSource,
    FrameEncoder,
    fitted_protocol,
    network_features,
)
from midway_hub.tracking.objects.protocols import PropagationProtocol, object_palette, overlay_objects
from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.keypoints import draw_keypoints, propagate_keypoints
from midway_hub.training.evaluation.labelled_videos import VIP_CLASSES, LabelledSequence, SequenceSet, joint_positions
from midway_hub.training.evaluation.loop import (
    CONFIGURATION,
    Lines,
    Options,
    Rows,
    evaluate,
    network_settings,
    part,
    shown,
)
from midway_hub.training.evaluation.propagation_scores import (
    DavisScores,
    PoseScores,
    davis_scores,
    normalised_distances,
    pose_scores,
    score_frame,
)
from midway_hub.training.evaluation.segmentation import SegmentationMeter, SegmentationResult

TIMM_PREFIX = "timm:"
METHOD_NAME = "encoder"  # under which the encoder's results are stored in the evaluation's folder
TRACKER_NAME = "object tracker"  # in place of a protocol's name

logger = logging.getLogger("midway_hub")


# -- encoders ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MeasuredEncoder:
    """An encoder under evaluation, with the settings that its results depend on."""

    name: str  # shown in tables
    # Maps normalised frames (1, 3, H, W) to features (1, D, h, w). A `FrameEncoder` also specifies the preprocessing.
    encode: Encoder
    settings: Mapping[str, Any]  # weights, features, layer, input size, precision and device; JSON-serialisable
    device: torch.device
    keyframes: int = 1  # see `propagate_by_keyframes`
    tracker: MidwayNetwork | None = None  # if set, `propagate` runs with it instead of the protocol
    auxiliary: Release = FIRST_RELEASE  # whose flow links the keyframes
    flow_settings: Mapping[str, Any] = field(default_factory=dict)  # further `settings`, if that flow is used

    def on_keyframes(self, interval: int) -> Self:
        """Return the encoder that runs on keyframes only, as in `midway-hub propagate`."""
        check_integer("keyframes", interval, minimum=1)
        if interval == 1:
            return self
        name = f"{self.name}, keyframes {interval}"
        return replace(
            self, name=name, settings={**self.settings, **self.flow_settings, "keyframes": interval}, keyframes=interval
        )


def load_encoder(
    name: str, *, features: FeatureSource = "teacher", layer: int = -1, device: str = "cpu", dtype: str = "float32"
) -> MeasuredEncoder:
    """Load an encoder for evaluation.

    Args:
        name: A checkpoint of this package, or `timm:NAME` for a timm model with its pretrained weights.
        features: Which features of a `MidwayNetwork` to use; other encoders ignore it.
        layer: Index of the block or stage; negative values count from the end.

    Raises:
        ValueError: The name, precision, layer or feature source is unknown.
    """
    precision = best_precision(device) if checked_precision(dtype) == "best" else getattr(torch, dtype)
    if not name.startswith(TIMM_PREFIX):
        network = encoders.load_encoder(name, device=device, dtype=precision)
        if isinstance(network, ConvNetwork):
            return conv_encoder(network, name=name, layer=layer)
        return network_encoder(network, name=name, features=features, layer=layer)

    if precision == torch.int8:
        raise ValueError(f"int8 is not available for {name}; use float32")
    torch_device = checked_device(device)
    module = load_timm(name.removeprefix(TIMM_PREFIX))
    return timm_encoder(module.to(torch_device, precision).eval(), name=name, layer=layer)


def network_encoder(
    network: MidwayNetwork, *, name: str, features: FeatureSource = "teacher", layer: int = -1
) -> MeasuredEncoder:
    """Wrap one layer of a `MidwayNetwork` for evaluation."""
    encode = network_features(network, features, layer=layer)
    settings = {"features": features, "layer": layer, "frames": encode.described(), **network_settings(network)}
    return MeasuredEncoder(
        name=f"{name} {features} {layer}",
        encode=encode,
        settings=settings,
        device=network.device,
        auxiliary=auxiliary_of(network),
        flow_settings=flow_settings(network),
    )


def flow_settings(network: MidwayNetwork) -> dict[str, str]:
    """Name the flow that runs beside a network, unless a flow head in the network's own settings tells it."""
    return {} if network.config.flow_head else {"flow": auxiliary_of(network).flow_model}


def tracking_encoder(network: MidwayNetwork, *, name: str) -> MeasuredEncoder:
    """Wrap a network for evaluation as `midway_hub.propagate` uses it by default."""
    encoder = network_encoder(network, name=name)
    return replace(
        encoder, name=name, settings={**encoder.settings, **encoder.flow_settings, "tracker": True}, tracker=network
    )


def conv_encoder(network: ConvNetwork, *, name: str, layer: int = -1) -> MeasuredEncoder:
    """Wrap one feature map of a convolutional encoder, as exported by a training run, for evaluation.

    Args:
        layer: Index of the feature map; negative values count from the end.

    Raises:
        ValueError: The layer is out of range.
    """
    count = len(network.dims)
    if not -count <= layer < count:
        raise ValueError(
            f"layer {layer} is out of range: {name} has {count} feature maps, indexed from 0 (or from -1 for the last)"
        )
    encode = FrameEncoder(
        lambda frames: network.encode(frames.to(network.dtype), layers=[layer]).layers[0], multiple=network.strides[-1]
    )
    return _wrap_module(network, encode, name, features="maps", layer=layer)


def timm_encoder(module: nn.Module, *, name: str, layer: int = -1) -> MeasuredEncoder:
    """Wrap one layer of a timm model for evaluation. The features go through the final norm if the model supports that.

    Frames are normalised with the mean and standard deviation in the model's `pretrained_cfg`. Their height and width
    are multiples of the patch size, or of the largest stride of a convolutional model. A model that accepts only one
    input size gets frames of that size, whatever their aspect ratio.

    Args:
        layer: Index of the block or stage; negative values count from the end.

    Raises:
        ValueError: The model is in training mode, lacks `forward_intermediates` or `pretrained_cfg`, does not take RGB
            input, or has an invalid mean or standard deviation.
    """
    config: Any = getattr(module, "pretrained_cfg", None)
    if not hasattr(module, "forward_intermediates") or not config or module.training:
        raise ValueError(
            f"{name} must be a timm model with forward_intermediates and pretrained_cfg, in eval mode (model.eval())"
        )

    # Channels and normalisation
    channels, height, width = config["input_size"]
    if channels != 3:
        raise ValueError(f"{name} takes {channels} input channels; choose an RGB model with 3")
    try:
        mean_and_std = normalisation(config["mean"], config["std"])
    except ValueError as error:
        raise ValueError(f"the pretrained_cfg of {name}: {error}") from error

    # Input size: fixed, or a multiple of the largest stride
    size = (height, width) if config.get("fixed_input_size") and not _accepts_any_size(module) else None
    if size is not None:
        logger.warning("%s accepts only %d×%d pixels; frames are resized to that", name, *size)
    strides = [int(info["reduction"]) for info in getattr(module, "feature_info", None) or () if "reduction" in info]

    extract = _make_timm_extractor(module, name, layer)
    encode = FrameEncoder(extract, mean_and_std, multiple=max(strides, default=1), size=size)
    return _wrap_module(module, encode, name, features="timm", layer=layer, tag=config.get("tag"))


def _wrap_module(module: nn.Module, encode: FrameEncoder, name: str, *, layer: int, **settings: Any) -> MeasuredEncoder:
    """Build a `MeasuredEncoder`, adding the module's weights, precision, device and preprocessing to `settings`."""
    parameter = next(module.parameters())
    settings |= {
        "layer": layer,
        "frames": encode.described(),
        "weights": name,
        "sha256": weights_digest(module),
        IDENTITY: {"network": network_identity(module)},
        "dtype": str(parameter.dtype).removeprefix("torch."),
        "device": str(parameter.device),
        **encode.normalisation.to_dict(),
    }
    return MeasuredEncoder(name=f"{name} {layer}", encode=encode, settings=settings, device=parameter.device)


def _accepts_any_size(module: nn.Module) -> bool:
    patch_embed = getattr(module, "patch_embed", None)
    dynamic_size = any(getattr(owner, ANY_SIZE, False) for owner in (module, patch_embed))
    return dynamic_size or not getattr(patch_embed, "strict_img_size", True)


def _make_timm_extractor(module: nn.Module, name: str, layer: int) -> Encoder:
    """Return a function that maps normalised frames (1, 3, H, W) to the features (1, D, h, w) of one layer."""
    dtype = next(module.parameters()).dtype

    def encode(frames: Tensor) -> Tensor:
        options: dict[str, Any] = {"indices": [layer], "stop_early": True, "intermediates_only": True}
        try:
            try:
                maps = module.forward_intermediates(frames.to(dtype), norm=True, **options)  # type: ignore[operator]
            except AssertionError as error:  # some architectures have no norm for intermediate features
                if "norm" not in str(error):
                    raise
                maps = module.forward_intermediates(frames.to(dtype), norm=False, **options)  # type: ignore[operator]
        except (AssertionError, RuntimeError) as error:
            if isinstance(error, torch.OutOfMemoryError):
                raise
            height, width = frames.shape[-2:]
            raise ValueError(f"{name}, layer {layer}, cannot encode a frame of {height}×{width}: {error}") from error
        return maps[0]

    return encode


# -- one video ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class VideoPropagation:
    """Label propagation through one video, which saves the predictions and collects preview images."""

    encoder: MeasuredEncoder
    item: LabelledSequence
    protocol: PropagationProtocol
    folder: Path | None  # for the predictions; None: they are not saved
    panels: list[tuple[str, Image.Image]]  # captions and previews, appended by `add_preview`

    def predict_labels(
        self, first: np.ndarray, entries: Mapping[int, Sequence[int]] | None = None
    ) -> Iterator[tuple[int, np.ndarray]]:
        """Propagate the label map `first` (H, W), and yield the number and predicted label map of every frame.

        Args:
            first: The labels of frame 0.
            entries: The objects that first appear in a later frame, by its number. They are propagated from that
                frame's labels, and cover the earlier objects.
        """
        frames = self.item.frames
        entries = entries or {}
        later: dict[int, Iterator[np.ndarray]] = {}
        for number, labels in enumerate(self._propagate(frames, first)):
            if number in entries:
                later[number] = self._propagate(frames[number:], self.item.label_map(number))
            for start, predictions in later.items():
                predicted = next(predictions)
                labels = np.where(np.isin(predicted, entries[start]), predicted, labels)
            if self.folder is not None:
                label_map(labels, object_palette()).save(self.folder / f"{frames[number].stem}.png")
            self.add_preview(number, len(frames), labels, overlay_objects)
            yield number, labels

    def _propagate(self, frames: Sequence[Path], first: np.ndarray) -> Iterator[np.ndarray]:
        encoder = self.encoder
        if encoder.tracker is not None:
            results = propagate(frames, ObjectMask(first, "ids"), model=encoder.tracker, stream=True, progress=False)
            return (np.asarray(result.labels) for result in results)
        return propagate_by_keyframes(
            encoder.encode,
            frames,
            first,
            self.protocol,
            interval=encoder.keyframes,
            device=encoder.device,
            auxiliary=encoder.auxiliary,
        )

    def add_preview(self, number: int, count: int, found: np.ndarray, draw: Callable[..., Image.Image]) -> None:
        """Draw the prediction `found` on its frame, if that is the first, middle or last of `count` frames."""
        if number in (0, count // 2, count - 1):
            self.panels.append((f"{self.item.name}, frame {number}", draw(self.item.frame(number), found)))


def measure_objects(video: VideoPropagation) -> dict[str, Any]:
    """Score a DAVIS video: J and F of each object in the frames after its first, except for the video's last.

    Raises:
        SampleError: The video has fewer than 3 frames, or its first label map has no valid objects.
    """
    sequence = video.item
    if len(sequence) < 3:
        reason = f"has {len(sequence)} frames; at least 3 are needed, because the first and last are not scored"
        raise SampleError(sequence.name, reason, always=True)
    first = sequence.label_map(0)
    try:
        ids = object_numbers(first, sequence.labels[0])
    except ValueError as error:
        raise SampleError(sequence.name, str(error), always=True) from error

    # Objects that appear later are given in their first frame, as in YouTube-VOS. That must leave a frame to score.
    starts = dict.fromkeys(ids, 0)
    entries: dict[int, list[int]] = {}
    for number in range(1, len(sequence) - 2):
        for label in np.unique(sequence.label_map(number)).tolist():
            if label not in (0, IGNORE) and label not in starts:
                starts[label] = number
                entries.setdefault(number, []).append(label)

    objects: list[dict[str, Any]] = [{"id": label, "j": [], "f": []} for label in starts]
    for number, labels in video.predict_labels(first, entries):
        scored = [each for each in objects if starts[each["id"]] < number < len(sequence) - 1]
        if scored:
            scores = score_frame(labels, sequence.label_map(number), [each["id"] for each in scored])
            for each, j, f in zip(scored, *scores, strict=True):
                each["j"].append(j)
                each["f"].append(f)
    return {"frames": len(sequence), "jf_mean": davis_scores(objects).jf_mean, "objects": objects}


def measure_parts(video: VideoPropagation) -> dict[str, Any]:
    """Score a VIP video: the confusion matrix of all labelled frames, including the first, as in CropMAE's code."""
    sequence = video.item
    meter = SegmentationMeter(VIP_CLASSES)
    for number, labels in video.predict_labels(sequence.label_map(0)):
        if number in sequence.labels:
            meter.update(labels, sequence.label_map(number), name=f"{sequence.name}, frame {number}")
    return {"frames": len(sequence), "labelled": len(sequence.labels), "state": meter.state()}


def measure_joints(video: VideoPropagation) -> dict[str, Any]:
    """Score a JHMDB video: the normalised error of each joint in all frames but the first."""
    # The numbers of frames and annotations may differ; use the frames that have both
    truth = joint_positions(video.item.labels[0])
    frames = video.item.frames[: len(truth)]
    truth = truth[: len(frames)]

    encoder = video.encoder
    keypoints = propagate_keypoints(encoder.encode, frames, truth[0], video.protocol, device=encoder.device)
    predicted = np.stack(list(keypoints))

    if video.folder is not None:
        save_npy(video.folder / "joints.npy", predicted.astype(np.float32))
    for number, joints in enumerate(predicted):
        video.add_preview(number, len(predicted), joints, draw_keypoints)
    return {"frames": len(frames), "distances": normalised_distances(predicted, truth)}


MEASURE_BY_TASK = {"davis": measure_objects, "vip": measure_parts, "jhmdb": measure_joints}


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PropagationEvaluation:
    """Results of a label propagation evaluation."""

    dataset: str
    task: str  # `davis`, `vip` or `jhmdb`
    sequences: int  # number of videos evaluated
    of: int  # number of videos in the dataset
    propagation: dict[str, Any]  # the protocol: its name, then its settings, including the normalisation used
    numbers: DavisScores | SegmentationResult | PoseScores  # in percent: J and F (DAVIS), mIoU (VIP) or PCK (JHMDB)
    encoder: str  # the encoder's name in tables
    settings: dict[str, Any]  # the encoder's weights, features, layer, precision and device


def evaluate_propagation(
    encoder: MeasuredEncoder, dataset: SequenceSet, protocol: PropagationProtocol, **options: Unpack[Options]
) -> PropagationEvaluation:
    """Propagate the labels of every video's first frame, and score them against the ground truth.

    With `out`, the predictions are saved in its subfolder predictions/: indexed PNGs named as in DAVIS, or joints.npy
    for JHMDB.

    Args:
        protocol: Settings of the propagation. Frames are sized for the encoder's patches and, if the protocol allows
            it, normalised with the encoder's mean and standard deviation.
        **options: The options of every evaluation; see `Options`.
    """
    fitted = fitted_protocol(protocol, encoder.encode)
    out = options.get("out")
    if out is not None and not (out / CONFIGURATION).exists():
        refuse_existing(sorted(out.glob("predictions/*/*")))
    if encoder.tracker is None:
        description = asdict(fitted)
        shared = {"propagation": description}
    else:
        description = {"name": TRACKER_NAME, **encoder.tracker.image_processor.normalisation.to_dict()}
        shared = {}

    def measure(method: str, sequence: LabelledSequence, preview: bool) -> tuple[dict[str, Any], Image.Image | None]:
        folder = None if out is None else out / "predictions" / sequence.name
        if folder is not None:
            folder.mkdir(parents=True, exist_ok=True)
        video = VideoPropagation(encoder=encoder, item=sequence, protocol=fitted, folder=folder, panels=[])
        try:
            metrics = MEASURE_BY_TASK[dataset.task](video)
            return metrics, strip(video.panels) if preview else None
        except ValueError as error:
            raise ValueError(f"{sequence.name}: {error}") from error

    def aggregate(records_by_method: Lines) -> PropagationEvaluation:
        records = records_by_method[METHOD_NAME]
        return PropagationEvaluation(
            dataset=dataset.name,
            task=dataset.task,
            sequences=len(records),
            of=len(dataset),
            propagation=description,
            numbers=_pool_scores(dataset.task, records),
            encoder=encoder.name,
            settings=dict(encoder.settings),
        )

    methods = {METHOD_NAME: encoder.settings}
    return evaluate("propagation", dataset, methods, measure, aggregate, protocol=shared, **options)


def _pool_scores(task: str, videos: Sequence[Mapping[str, Any]]) -> DavisScores | SegmentationResult | PoseScores:
    """Compute the metrics of a dataset from the results of its videos."""
    if task == "davis":
        return davis_scores([scores for video in videos for scores in video["objects"]])

    if task == "jhmdb":
        by_joint = zip(*(video["distances"] for video in videos), strict=True)
        return pose_scores([list(chain.from_iterable(by_video)) for by_video in by_joint])

    meter = SegmentationMeter(VIP_CLASSES)
    for video in videos:
        meter.merge(video["state"])
    return meter.result()


def propagation_table(result: PropagationEvaluation) -> Rows:
    """Tabulate the metrics in percent and the preprocessing in one row. The title names the protocol."""
    scores = result.numbers
    if isinstance(scores, DavisScores):
        header = ["J&F", "J mean", "J recall", "J decay", "F mean", "F recall", "F decay", "objects"]
        values = [shown(scores.jf_mean)]
        for stats in (scores.j, scores.f):
            values += [shown(stats.mean), shown(stats.recall), shown(stats.decay)]
        values.append(str(scores.objects))
    elif isinstance(scores, PoseScores):
        header = [*(f"PCK@{threshold}" for threshold in scores.pck), "joints"]
        values = [*map(shown, scores.pck.values()), str(scores.keypoints)]
    else:
        header = ["mIoU", "pixel accuracy"]
        values = [shown(scores.miou), shown(scores.accuracy)]

    method = TRACKER_NAME if result.settings.get("tracker") else f"protocol {result.propagation['name']}"
    title = f"{result.dataset}, {part(result.sequences, result.of, 'videos')}, {method}"
    return Rows(title, ["features", *header, "frames"], [[result.encoder, *values, _format_preprocessing(result)]])


def _format_preprocessing(result: PropagationEvaluation) -> str:
    """Format the input size (`224x224`, or `16s` for multiples of 16) and the normalisation."""
    frames = result.settings.get("frames") or {"multiple": 1, "size": None}
    size = f"{frames['multiple']}s" if frames["size"] is None else "x".join(map(str, frames["size"]))
    mean = " ".join(f"{value:.4g}" for value in result.propagation["image_mean"])
    std = " ".join(f"{value:.4g}" for value in result.propagation["image_std"])
    return f"{size}, mean {mean}, std {std}"
