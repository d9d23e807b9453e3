"""`MidwayForVideoClassification`: the embedding of `midway_hub.embed_clip`, and a linear layer that is trained."""

import copy
import math
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers.loss.loss_utils import ForSequenceClassificationLoss
from transformers.modeling_outputs import ImageClassifierOutput
from transformers.utils import VIDEO_PROCESSOR_NAME

from midway_hub._utils.validation import check_integer
from midway_hub._utils.warnings import warn_user
from midway_hub.hub.weight_files import CONFIG, read_object
from midway_hub.models.auto.base_configs import DEFAULT_LABELS
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.layers.clip_pooling import embedding_dim, join_sections, pair_descriptors, pool_frames
from midway_hub.models.layers.modes import exact_gradients
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.clip_sampling import NUM_FRAMES
from midway_hub.models.running.encoded_frame import EncodedFrame
from midway_hub.models.storage.heads.own_classes import (
    carry_weights,
    check_renaming,
    kept_rows,
    placeholders,
    stored_labels,
)
from midway_hub.registry import DEFAULT_SIDE

if TYPE_CHECKING:
    from midway_hub.models.processing.video_processor import MidwayVideoProcessor

APPEARANCE_SCALE = 0.1  # relative to motion; at full scale, training recognises where a class was filmed
MEAN_WINDOW = 1024  # clips; beyond these, the mean is a moving average, which follows new data and a changing encoder


class ClipLinear(nn.Module):
    """A linear layer on clip embeddings, parametrised so that Adam fits it in a few epochs at usual learning rates.

    It subtracts the mean of the embeddings that it was trained on, and scales them from unit length to values near 1.
    It is no `nn.Linear`, since adapters and quantisers would bypass these steps.
    """

    mean: Tensor
    count: Tensor

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        self.in_features = embedding_dim(config)
        self.out_features = config.num_labels
        self.appearance_dim = 2 * config.embed_dim
        self.weight = nn.Parameter(torch.empty(self.out_features, self.in_features))
        self.bias = nn.Parameter(torch.empty(self.out_features))
        self.register_buffer("mean", torch.zeros(self.in_features))
        self.register_buffer("count", torch.zeros((), dtype=torch.long))

    def forward(self, embeddings: Tensor) -> Tensor:
        """Map embeddings (B, C) to logits (B, K)."""
        if self.training and torch.is_grad_enabled() and self.weight.requires_grad:
            with torch.no_grad():  # a step that overflows in half precision is skipped, and must leave no trace
                self.count.add_(len(embeddings)).clamp_(max=max(MEAN_WINDOW, len(embeddings)))
                self.mean += (embeddings - self.mean).nan_to_num(0, 0, 0).sum(0) / self.count
        return F.linear(self._scaled(embeddings - self.mean).to(self.weight.dtype), self.weight, self.bias)

    def folded(self) -> tuple[Tensor, Tensor]:
        """Return the weight (K, C) and the bias (K,) of the plain linear layer that gives the same logits."""
        weight = self._scaled(self.weight.detach().float())
        return weight, self.bias.detach().float() - weight @ self.mean.float()

    def _scaled(self, values: Tensor) -> Tensor:
        appearance, motion = values.tensor_split([self.appearance_dim], -1)
        return math.sqrt(self.in_features) * torch.cat([APPEARANCE_SCALE * appearance, motion], -1)


class MidwayForVideoClassification(MidwayNetwork):
    """A `MidwayNetwork` whose `forward` classifies clips, for `AutoModelForVideoClassification` and the pipeline.

    `from_pretrained(NAME, id2label=...)` adds `classifier`, a new layer for your own classes, which `Trainer` can
    train. The dynamics and the checkpoint's heads are kept, and start frozen. `config.num_frames` is the number of
    frames that are read from every five seconds of a video. To change it, pass `num_frames=` to `from_pretrained`; the
    pipeline follows the model, not its processor. To change the size, assign to the `size` of the video processor
    before training. The saved model records the size that it was trained at.

    For LoRA, first call `remove_head("segmentation")`, since that head also has a `classifier`. Then use
    `target_modules=["qkv"]` and `modules_to_save=["classifier"]`. Save the result of `merge_and_unload()` for
    `midway_hub.classify` and the pipeline. If you keep the adapter instead, save `model.video_processor` in its folder
    after training, because that file stores the `problem_type`.

    `midway_hub.classify` runs a model with multiple labels, but no regression. It streams a long video, whereas the
    model and the pipeline keep the frames of all its sections in memory. `AutoVideoProcessor` loads the processor too.

    Raises:
        ValueError: The checkpoint has no dynamics, or `config.num_frames` is less than 2.

    Examples:
        >>> transformers.pipeline("video-classification", model="my-classifier")("clip.mp4")[0]["label"]
        'wave'
    """

    labels_of = "video"
    saves_card = True
    input_modalities = "video"
    _frame_size = DEFAULT_SIDE
    _is_square = True  # whether the frames that it was last trained on were
    _longest_section = 0  # frames, of those that it was trained on since it was loaded
    _base_sampling: tuple[int, int] | None = None  # the size and number of frames of the classifier that was loaded

    def __init__(self, config: MidwayConfig, encoder: AnyEncoder | None = None) -> None:
        if config.labels_of != self.labels_of:
            config = copy.copy(config)  # other networks may share it
            config.labels_of = self.labels_of
            if config.label_names == config.head_labels:
                config.set_labels(DEFAULT_LABELS)
        if config.num_frames is None:
            config.num_frames = NUM_FRAMES
        check_integer("num_frames", config.num_frames, minimum=2)

        super().__init__(config, encoder)
        self.dynamics_layers()
        self.classifier = ClipLinear(config)
        self._class_names = config.label_names  # of its rows, while `config.id2label` may be assigned
        self.post_init()

    def forward(  # type: ignore[override]
        self,
        pixel_values: Tensor,
        labels: Tensor | None = None,
        *,
        section_lengths: Tensor | None = None,
        output_hidden_states: bool | None = None,
        output_attentions: bool | None = None,
        return_dict: bool | None = None,
    ) -> ImageClassifierOutput:
        """Classify clips.

        Args:
            pixel_values: (B, T, 3, H, W) with T ≥ 2, normalised; H and W multiples of the patch size.
            labels: Class ids (B,), or floats (B, K) for `config.problem_type` `"multi_label_classification"` and
                `"regression"`. Without a `problem_type`, it is inferred from them as in transformers.
            section_lengths: (B, S), the number of frames in each of a clip's consecutive sections, which are pooled
                separately and averaged. Later frames are padding. Default: all frames are one section.
            output_hidden_states: As for `MidwayNetwork.forward` on the B·T frames.
            output_attentions: Likewise.
            return_dict: Likewise.

        Returns:
            `logits` (B, K), whose classes `config.id2label` names; with `labels`, also the `loss`.

        Raises:
            ValueError: The clips are invalid, `section_lengths` does not fit them, or `labels` do not fit
                `config.problem_type`.
        """
        if self.config.label_names != self._class_names:
            self._apply_labels()
        clips = self.checked_frames(pixel_values, "pixel_values", axes=(5,))
        sections = [*_sections(section_lengths, *clips.shape[:2])]
        frames = EncodedFrame(self, clips.flatten(0, 1))
        traced = self._traced(frames, output_hidden_states, output_attentions)

        logits = self.classifier(self._embed(frames, sections))
        loss = None if labels is None else _loss(logits.float(), labels, self.config)
        if self.training and logits.requires_grad:
            (self._replica_of or self)._record_training_input(frames.size, sections)
        output = ImageClassifierOutput(loss=loss, logits=logits, **traced)  # type: ignore[arg-type]
        return self._as_requested(output, return_dict)

    def _record_training_input(self, size: tuple[int, int], sections: list[list[slice]]) -> None:
        """Keep the size and the length of the clips that it is trained on, as BatchNorm keeps their statistics.

        The caller's processor decides both, and is not passed to `save_pretrained`.
        """
        self._frame_size = min(size)
        self._is_square = size[0] == size[1]
        lengths = [rows.stop - rows.start for clip in sections for rows in clip]
        self._longest_section = max(self._longest_section, *lengths)

    def _embed(self, frames: EncodedFrame, sections: list[list[slice]]) -> Tensor:
        """Return the embeddings (B, C) of clips, given the rows of `frames` that each of their sections has."""
        layers = self.dynamics_layers()
        last = frames.tokens("teacher", layers)[self.config.depth - 1]
        student = frames.pair_tokens("student", layers)
        teacher = frames.pair_tokens("teacher", layers)
        both_ways = not self.config.has_warp_dynamics

        def pool(rows: slice) -> tuple[Tensor, Tensor]:
            earlier = {block: tokens[rows][:-1] for block, tokens in teacher.items()}
            later = {block: tokens[rows][1:] for block, tokens in teacher.items()}
            source = {block: tokens[rows][:-1] for block, tokens in student.items()}
            target = later
            if both_ways:
                source = {block: torch.cat([source[block], student[block][rows][1:]]) for block in layers}
                target = {block: torch.cat([later[block], earlier[block]]) for block in layers}
            motion = self.dynamics(source, target, frames.grid)
            pairs = pair_descriptors(self.config, motion, earlier, later, both_ways=both_ways)
            return pool_frames(last[rows, 0], last[rows, 1:].unflatten(1, frames.grid), *pairs)

        with exact_gradients(frames.pixels):
            return torch.stack([join_sections([*map(pool, clip)]) for clip in sections])

    @property
    def video_processor(self) -> MidwayVideoProcessor:
        """A new video processor for this model: with `config.num_frames`, and the size that it was last trained at.

        `save_pretrained` saves it. To change both settings, assign another processor.
        """
        from midway_hub.models.processing.video_processor import MidwayVideoProcessor

        normalisation: dict[str, Any] = self.image_processor.normalisation.to_dict()
        sampling: dict[str, Any] = {"size": self._frame_size, "num_frames": self.config.num_frames}
        problem_type = self.config.problem_type or "unknown"
        return MidwayVideoProcessor(multiple=self.patch_size, problem_type=problem_type, **sampling, **normalisation)

    @video_processor.setter
    def video_processor(self, processor: MidwayVideoProcessor) -> None:
        if processor.normalisation != self.image_processor.normalisation:
            raise ValueError(
                f"the video processor has {processor.normalisation.to_dict()}, but the image processor has "
                f"{self.image_processor.normalisation.to_dict()}; give both the same image_mean and image_std"
            )
        self._frame_size = processor.size
        self.config.num_frames = processor.num_frames

    @classmethod
    def from_pretrained(cls, pretrained_model_name_or_path: str | Path, *model_args: Any, **kwargs: Any) -> Any:
        """Load a checkpoint as `MidwayNetwork.from_pretrained` does, with the settings of its video processor.

        `num_labels`, `id2label` and `label2id` are those of `classifier`. A name that it already has keeps its trained
        row, and the others get new rows. As many names that are all new rename its classes. `num_frames` overrides the
        saved value.
        """
        from midway_hub.models.processing.video_processor import MidwayVideoProcessor

        num_frames = kwargs.get("num_frames", getattr(kwargs.get("config"), "num_frames", None))
        loaded: Any = super().from_pretrained(pretrained_model_name_or_path, *model_args, **kwargs)
        model = loaded[0] if isinstance(loaded, tuple) else loaded
        base = model.load_report.directory
        stored_frames = read_object(base / CONFIG).get("num_frames")
        if model.loaded_state.classes is not None:
            model._base_sampling = (DEFAULT_SIDE, stored_frames)
        for file in filter(
            None, (base / VIDEO_PROCESSOR_NAME, model.loaded_state.adapter_files.get("video_processor"))
        ):
            if file.is_file():
                processor = MidwayVideoProcessor.from_json_file(file)  # which may have been saved after the model
                if model._base_sampling and file.parent == base:
                    model._base_sampling = (processor.size, processor.num_frames)
                if num_frames not in (None, stored_frames):  # overridden
                    processor.num_frames = num_frames
                model.video_processor = processor
        return loaded

    def _has_own_sampling(self) -> bool:
        """Return whether it was set to, or trained on, other frames than those of the classifier that was loaded."""
        lengths = {self.config.num_frames, self._longest_section or self.config.num_frames}
        return any(self._base_sampling not in (None, (self._frame_size, length)) for length in lengths)

    def _save_extras(self, folder: Path) -> None:
        if self._longest_section not in (0, self.config.num_frames):  # short clips or another processor: we cannot tell
            warn_user(
                f"The classifier was trained on sections of up to {self._longest_section} frames, but will read "
                f"config.num_frames={self.config.num_frames} from every five seconds. Set that to your processor's "
                "num_frames and save again. In training, pass the processor's section_lengths with pixel_values."
            )
        if not self._is_square:
            warn_user(
                "The classifier was trained on frames that are not square, but classify and the pipeline will resize "
                f"them to {self._frame_size}x{self._frame_size}. Train it on the output of model.video_processor."
            )
        self.video_processor.save_pretrained(folder)

    @classmethod
    def _adapt_labels(
        cls, config: MidwayConfig, stored: Mapping[str, Any], names: tuple[str, ...] | None
    ) -> tuple[str, ...]:
        """Keep the names of a stored classifier if any of its classes stays. `_set_classes` then moves its rows."""
        trained = cls._stored_classes(config, stored) or ()
        names = names or trained or DEFAULT_LABELS
        config.set_labels(trained if names == placeholders(len(trained)) or kept_rows(trained, names) else names)
        config.labels_of = cls.labels_of

        # A new layer infers its type from its labels. Those of a regression would pass for multi-label ones.
        if config.num_labels != len(trained) and config.problem_type == stored.get("problem_type") != "regression":
            config.problem_type = None
        return ()

    @classmethod
    def _stored_classes(cls, config: MidwayConfig, stored: Mapping[str, Any]) -> tuple[str, ...] | None:
        return stored_labels(stored) if stored.get("labels_of") == cls.labels_of else None

    def _apply_labels(self) -> None:
        names = self.config.label_names
        if len(names) != self.classifier.out_features:
            raise ValueError(
                f"config.id2label has {len(names)} names, but the classifier has {self.classifier.out_features} "
                "outputs. For other classes, call from_pretrained(..., id2label=...)"
            )
        check_renaming(self._class_names, names)
        self.config.set_labels(names)
        self._class_names = names

    def _set_classes(self, names: tuple[str, ...]) -> None:
        rows = kept_rows(self._class_names, names)
        if rows and names != self._class_names:
            self.config.set_labels(names)
            self._class_names = names
            classifier = ClipLinear(self.config)
            self._init_weights(classifier)
            carry_weights(self.classifier, classifier, ("weight", "bias"), names, rows)
            self.classifier = classifier.to(self.device, self.dtype).train(self.training)

    def unused_parts(self) -> list[nn.Module]:
        """Include the dynamics: the loss does not reach their predictor, and the heads depend on their weights."""
        unused = ("dynamics", "pair_decoder", "flow_head", "segmentation_head")
        student = () if self.config.has_one_encoder else ("student",)
        return [part for name, part in self.named_children() if name in (*unused, *student)]

    @torch.no_grad()
    def _init_weights(self, module: nn.Module) -> None:
        if not isinstance(module, ClipLinear):
            super()._init_weights(module)
            return
        nn.init.normal_(module.weight, std=self.config.initializer_range / math.sqrt(module.in_features))
        for tensor in (module.bias, module.mean, module.count):
            nn.init.zeros_(tensor)


def _loss(logits: Tensor, labels: Tensor, config: MidwayConfig) -> Tensor:
    """Compute transformers' loss for `config.problem_type`, which may be that of an earlier training."""
    fits = {
        "single_label_classification": (
            not labels.is_floating_point() and labels.numel() == len(logits) and logits.shape[1] > 1
        ),
        "multi_label_classification": labels.is_floating_point() and labels.shape == logits.shape,
        "regression": labels.squeeze().shape == logits.squeeze().shape,
    }
    if config.problem_type is not None and not fits.get(config.problem_type):
        raise ValueError(
            f"config.problem_type is {config.problem_type!r}, which does not fit {labels.dtype} labels "
            f"{tuple(labels.shape)} for logits {tuple(logits.shape)}. Pass class ids (B,) for one label per clip, and "
            f"otherwise floats (B, K); or pass problem_type= to from_pretrained: {', '.join(fits)}"
        )
    return ForSequenceClassificationLoss(labels, logits, config)


def _sections(section_lengths: Tensor | None, batch: int, length: int) -> Iterator[list[slice]]:
    """Yield the sections of each clip, as rows among the B·T frames."""
    if length < 2:
        raise ValueError(f"pixel_values contains clips of {length} frame, but motion needs at least 2")
    if section_lengths is not None and (section_lengths.ndim != 2 or len(section_lengths) != batch):
        raise ValueError(f"section_lengths must have the shape ({batch}, S), got {tuple(section_lengths.shape)}")

    for index, row in enumerate([[length]] * batch if section_lengths is None else section_lengths.tolist()):
        lengths = [each for each in row if each]
        if min(lengths, default=0) < 2 or sum(lengths) > length:
            raise ValueError(f"section_lengths must be at least 2 each, and at most {length} in all; got {row}")
        yield [slice(*ends) for ends in pairwise(accumulate(lengths, initial=index * length))]
