"""The configuration of a run of kind `moving_objects`."""

from pathlib import Path
from typing import Literal

from pydantic import Field

from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import ViewSize
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.tasks.base import WeightsSettings


class EncoderSettings(WeightsSettings):
    """The checkpoint that gets the new head."""

    weights: str = DEFAULT_CHECKPOINT
    """Checkpoint or encoder: name, Hub repo, folder or file. It stays frozen; its segmentation head is replaced."""


class VideoSettings(Settings):
    """The videos, and which of their frames are used."""

    source: Literal["videos", "frames"] = "videos"
    """`videos`, or `frames` (image files)."""

    path: Path | None = None
    """`videos`: a folder, a `.txt` list or one video. `frames`: a folder of images, or one subfolder per video."""

    pattern: str = Field("*", min_length=1)
    """Glob that selects files under the folder, e.g. `*.mov`; matched against the end of the path."""

    skip_label_maps: bool = True
    """For `frames`: leave out label maps that lie beside the footage, such as those in DAVIS's `Annotations/`."""

    max_frames: int = Field(200, ge=2)
    """Frames to sample from all videos, including the held-out ones. Each takes about 0.7 MB of disk."""

    held_out: float = Field(0.1, gt=0, le=0.5)
    """Fraction at the end of each video that is not trained on. Of very short videos, some are held out whole."""

    gap: int = Field(1, ge=1)
    """Flow leads from a frame to those this many frames before and after it, and twice as many. Raise it for slow
    motion or high frame rates.
    """

    size: tuple[ViewSize, ViewSize] = (224, 392)
    """Short and long side in pixels that frames are resized to, rounded to whole patches."""

    flow_model: str = FLOW_MODEL
    """The checkpoint that estimates the flow."""

    cache: Path | None = None
    """Folder for the features and the flow, which runs can share; null: `features` in the run directory."""

    batch_size: int = Field(8, ge=1)
    """Frames per optimizer step, across all processes and micro-batches."""


class RegionSettings(Settings):
    """The regions that the head predicts, and their loss."""

    regions: int = Field(4, ge=2, le=32)
    """Regions per frame, each with its own motion. The first is `background`, and the others together are `moving`."""

    area_cost: float = Field(0.3, ge=0)
    """Loss for marking the whole frame as moving. Lower it if the head marks too little."""

    border_cost: float = Field(0.5, ge=0)
    """Loss for marking the frame's whole border as moving. Lower it if moving things are mostly at the border."""

    optimization: OptimizationSettings = OptimizationSettings()
    """Learning rate, schedule and weight decay."""


class MovingObjectsConfig(Configuration):
    """Configuration of a run that trains a head for moving objects. An epoch is one pass over the sampled frames."""

    kind: Literal["moving_objects"] = "moving_objects"

    start: EncoderSettings = EncoderSettings()
    """The frozen encoder."""

    data: VideoSettings = VideoSettings()
    """The unlabelled videos."""

    task: RegionSettings = RegionSettings()
    """Regions, loss and optimization."""
