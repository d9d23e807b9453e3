"""`MidwayForSemanticSegmentation`: a checkpoint's segmentation head behind the interface of transformers."""

from torch import Tensor
from transformers.modeling_outputs import SemanticSegmenterOutput

from midway_hub.models.network import MidwayNetwork


class MidwayForSemanticSegmentation(MidwayNetwork):
    """A `MidwayNetwork` whose `forward` segments, for `AutoModelForSemanticSegmentation` and the pipeline.

    Examples:
        >>> segmenter = transformers.pipeline("image-segmentation", model="midway_dinov2")
        >>> [segment["label"] for segment in segmenter("street.jpg")]
    """

    def forward(self, pixel_values: Tensor) -> SemanticSegmenterOutput:  # type: ignore[override]
        """Classify every pixel.

        Args:
            pixel_values: (B, 3, H, W), normalised; any H and W.

        Returns:
            `logits` (B, K, H, W), whose classes `config.id2label` names.

        Raises:
            MissingHeadError: The checkpoint has no segmentation head.
            ValueError: The images are invalid.
        """
        return SemanticSegmenterOutput(logits=self.segment(pixel_values).logits)  # type: ignore[arg-type]
