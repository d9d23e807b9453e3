"""`MidwayForSemanticSegmentation`: a checkpoint's segmentation head behind the interface of transformers."""

from contextlib import suppress

import torch.nn.functional as F
from torch import Tensor
from transformers.modeling_outputs import SemanticSegmenterOutput

from midway_hub._utils.warnings import warn_user
from midway_hub.media.labels import IGNORE
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.encoded_frame import as_frame
from midway_hub.models.storage.heads.default_heads import attach_default_head
from midway_hub.models.storage.heads.own_classes import rename_classes, requested_classes, set_classes

CHECKED_BATCHES = 4  # at the start of training, whose labels have to name more than one class


class MidwayForSemanticSegmentation(MidwayNetwork):
    """A `MidwayNetwork` whose `forward` segments, for `AutoModelForSemanticSegmentation` and the pipeline.

    `from_pretrained(NAME, id2label=...)` gives it a new head for your own classes, which `Trainer` can train.

    The logits are those of the head's groups, unless you choose the classes when loading: `classes="all"` for
    `from_pretrained`, and `model_kwargs={"classes": "all"}` for the pipeline. `config.id2label` has their names.

    Examples:
        >>> segmenter = transformers.pipeline("image-segmentation", model="midway_dinov2_v3")
        >>> [segment["label"] for segment in segmenter("street.jpg")]
    """

    saves_card = True
    _batches_to_check = CHECKED_BATCHES

    def _prepare_segmentation(self, classes: ClassSelection) -> None:
        """Give the network the head that `config.id2label` names, or the default one, whose names a pipeline reads."""
        if self.has_segmentation_head:  # stored names that do not fit the head were those of another class
            rename_classes(self, strict=False)
            self.config.set_labels(self.config.head_labels)
        elif self.config.asks_for_labels and (names := requested_classes({"id2label": self.config.id2label})):
            set_classes(self, names)
        with suppress(MissingHeadError):  # `forward` reports it, unless another head is attached by then
            attach_default_head(self, "segmentation")
        super()._prepare_segmentation(classes)

    def _apply_labels(self) -> None:
        rename_classes(self, strict=True)

    @property
    def _ddp_params_and_buffers_to_ignore(self) -> list[str]:
        """The weights that the loss does not reach, for whose gradients `DistributedDataParallel` must not wait."""
        if type(self).forward is not MidwayForSemanticSegmentation.forward:  # the loss of a subclass may reach them
            return []
        unused = ("dynamics.", "pair_decoder.", "flow_head.", *(() if self.config.has_one_encoder else ("student.",)))
        return [name for name, _ in self.named_parameters() if name.startswith(unused)]

    def forward(  # type: ignore[override]
        self,
        pixel_values: Tensor,
        *,
        labels: Tensor | None = None,
        output_hidden_states: bool | None = None,
        output_attentions: bool | None = None,
        return_dict: bool | None = None,
    ) -> SemanticSegmenterOutput:
        """Classify every pixel.

        Args:
            pixel_values: (B, 3, H, W), normalised; any H and W.
            labels: (B, H, W) class ids, with 255 or `config.semantic_loss_ignore_index` for pixels to ignore.
            output_hidden_states: As for `MidwayNetwork.forward`; H and W must then be multiples of the patch size.
            output_attentions: Likewise.
            return_dict: As for `MidwayNetwork.forward`.

        Returns:
            `logits` (B, K, H, W), whose classes `config.id2label` names; with `labels`, also their mean
            cross-entropy as `loss`.

        Raises:
            MissingHeadError: The checkpoint has no segmentation head.
            ValueError: The images are invalid, or the labels have another size or an id without a class.
        """
        self.require_head("segmentation")  # `config.id2label` does not name the classes of a default head
        frames = as_frame(self, pixel_values, "pixel_values", any_size=True)
        traced = self._traced(frames, output_hidden_states, output_attentions)
        logits = self.segment(frames).logits
        loss = None if labels is None else _cross_entropy(logits, self._without_ignored(labels))
        if labels is not None and self.training:
            self._check_first_labels(labels)
        output = SemanticSegmenterOutput(loss=loss, logits=logits, **traced)  # type: ignore[arg-type]
        return self._as_requested(output, return_dict)

    def _without_ignored(self, labels: Tensor) -> Tensor:
        """Give the pixels that the configuration ignores the label `IGNORE`."""
        labels = labels.long()
        for index in {self.config.semantic_loss_ignore_index, self.config.loss_ignore_index} - {IGNORE, None}:
            labels = labels.masked_fill(labels == index, IGNORE)
        return labels

    def _check_first_labels(self, labels: Tensor) -> None:
        """Warn once of black and white masks. A single batch may rightly have no other labels."""
        if self._batches_to_check:
            is_binary = not ((labels != 0) & (labels != IGNORE)).any()
            self._batches_to_check = self._batches_to_check - 1 if is_binary else 0
            if is_binary and not self._batches_to_check:
                warn_user(
                    f"The labels of the first {CHECKED_BATCHES} batches are all 0 or {IGNORE}, which is ignored, "
                    f"so only {self.config.id2label[0]!r} is learned. For black and white masks, pass mask // {IGNORE}."
                )


def _cross_entropy(logits: Tensor, labels: Tensor) -> Tensor:
    """Average over the labelled pixels; 0 if there are none."""
    if labels.shape != logits[:, 0].shape:
        raise ValueError(
            f"labels must have the shape {tuple(logits[:, 0].shape)} of the images, got {tuple(labels.shape)}"
        )
    unknown = labels[(labels != IGNORE) & ((labels < 0) | (labels >= logits.shape[1]))]
    if len(unknown):
        raise ValueError(
            f"labels contain the id {int(unknown[0])}, but the head has the classes 0 to {logits.shape[1] - 1}. Set "
            f"pixels to ignore to {IGNORE}, or name all classes in from_pretrained(..., id2label=...)"
        )
    total = F.cross_entropy(logits, labels, ignore_index=IGNORE, reduction="sum")
    return total / (labels != IGNORE).sum().clamp(min=1)
