"""The `data` section of a finetuning run: labelled examples, from datasets or from synthetic scenes."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

import numpy as np
import torch
from PIL import Image
from pydantic import Field, model_validator

from midway_hub import MidwayNetwork
from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import KeywordsOf, Settings
from midway_hub.training.data import flow
from midway_hub.training.data.collages import CollageExamples, CollageFlow, CollageSettings
from midway_hub.training.data.flow.degrade import DegradedExamples, FlowDegradation
from midway_hub.training.data.sampler import generator
from midway_hub.training.data.segmentation import (
    SEGMENTATION_DATASETS,
    SegmentationDataset,
    SegmentationPipeline,
    WorldSegmentation,
    augment_segmentation,
    build_segmentation_dataset,
    check_segmentation_dataset,
    class_list,
)
from midway_hub.training.data.segmentation.cached import CachedExamples, CacheSettings
from midway_hub.training.data.segmentation.datasets import FolderLayout, is_export
from midway_hub.training.data.segmentation.pipeline import PADDING, Colour, padding_for
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.data.sources.videos import VideoSource
from midway_hub.training.data.supervised import (
    Example,
    Examples,
    LoadingSettings,
    SupervisedBatches,
    WorldBatches,
    WorldExamples,
)
from midway_hub.training.data.synthetic import CLASSES, PALETTE, WorldSettings, held_out_seeds
from midway_hub.training.data.synthetic.source import Mixture, WorldShare
from midway_hub.training.recipes.configuration import ConfigError

WORLDS_PER_EPOCH = 10_000
PICTURES = 3


class TaskData(LoadingSettings):
    """What the data sections of the tasks share."""

    learned: ClassVar[Literal["flow", "segmentation"]]

    source: Literal["world", "files"] = "world"
    """`world`: synthetic scenes rendered on the fly; `files`: datasets on disk."""

    world: WorldSettings = WorldSettings()
    """Settings of the synthetic scenes."""

    mixture: tuple[WorldShare, ...] = ()
    """Families of training scenes, each given as overrides of `world`; empty: only `world`. Evaluation during training
    always uses `world`.
    """

    render: Literal["cpu", "device"] = "cpu"
    """Where scenes are rendered: in the data loader workers, or in batches on the training device."""

    @model_validator(mode="after")
    def _mixture_makes_worlds(self) -> Self:
        Mixture.of(self.world, self.mixture)
        return self

    def examples(self) -> Examples:
        """Open the data; raises a FileNotFoundError where it is not there, or files of it are missing."""
        if self.source == "world":
            length = self.epoch_examples or WORLDS_PER_EPOCH
            return WorldExamples(self.world, self.learned, length=length, shares=self.mixture)
        return self._examples_of_files()

    def _examples_of_files(self) -> Examples:
        raise NotImplementedError

    def batches(
        self, examples: Examples, *, pin_memory: bool = False, **shares: Any
    ) -> SupervisedBatches | WorldBatches:
        """Return what feeds the engine; `shares` are those of `SupervisedBatches`."""
        if isinstance(examples, WorldExamples) and self.render == "device":
            return WorldBatches(examples, **shares)
        return SupervisedBatches(examples, self, pin_memory=pin_memory, **shares)

    def described(self) -> str:
        """Return where the number of examples comes from, for the plan."""
        is_rendered = self.source in ("world", "collages")
        return "data.epoch_examples, or 10,000 scenes" if is_rendered else "all examples in the datasets"

    def save_pictures(self, examples: Examples, folder: Path, *, seed: int) -> None:
        for index in range(min(PICTURES, len(examples))):
            panels = self._panels(examples.example(index, generator(seed, "picture", index)))
            strip(panels).save(folder / f"{index}.jpg", quality=85)

    def _panels(self, example: Example) -> list[tuple[str, Image.Image]]:
        raise NotImplementedError


def _channels_first(array: np.ndarray) -> np.ndarray:
    return np.ascontiguousarray(np.moveaxis(array, -1, 0))


def _picture(array: np.ndarray) -> Image.Image:
    return Image.fromarray(np.moveaxis(array, 0, -1))


class FlowTeacher(Settings):
    """Pairs of real videos among the examples, labelled by another network where it is certain."""

    videos: Path | None = None
    """Videos to distil on: a folder, a `.txt` list or one video, read with `data.gap` and `data.augment`; null disables
    distillation.
    """

    weights: str = "midway_pico"
    """Checkpoint of the teacher."""

    share: float = Field(0.2, ge=0, le=1)
    """Fraction of the examples that come from these videos."""

    max_scale: float = Field(0.5, gt=0)
    """Use only pixels where the teacher's expected error is below this many pixels."""


class FlowData(TaskData):
    """Pairs of frames with ground truth."""

    learned: ClassVar[Literal["flow", "segmentation"]] = "flow"

    source: Literal["world", "collages", "files", "videos"] = "world"  # type: ignore[assignment]
    """`world`: synthetic scenes rendered on the fly; `collages`: the same of photographs and cut-out objects; `files`:
    datasets on disk; `videos`: unlabelled videos at `path`, for `task.supervision=unsupervised`.
    """

    collages: CollageSettings = CollageSettings()
    """Settings of the collages."""

    path: Path | None = None
    """For `videos`: a folder (searched recursively), a `.txt` list, or one video."""

    gap: GapSettings = GapSettings(frames=(1, 2))
    """For `videos`: gap between the two frames."""

    parts: tuple[flow.FlowPart, ...] = ()
    """For `files`: the datasets and their repeat counts."""

    roots: dict[str, Path] = Field(default_factory=dict)
    """Folder of each dataset, keyed by the first part of its name: chairs, things, sintel, tartanair, ..."""

    crop: tuple[int, int] = (320, 384)
    """Height and width of a training crop in pixels; synthetic scenes are rendered at their own size."""

    augment: flow.FlowAugment = flow.FlowAugment()
    """Resizing, flips and colour jitter, for `files`; the flips also apply to `reuse`."""

    max_missing: float = Field(0.0, ge=0)
    """Number of missing files per pair that a dataset may have before the run is refused."""

    teacher: FlowTeacher = FlowTeacher()
    """Distillation on real videos."""

    degrade: FlowDegradation = FlowDegradation()
    """Fog, defocus, noise and other corruptions of labelled pairs."""

    reuse: bool = False
    """Generate one epoch of examples and keep them in memory (16 bytes per pixel in every worker), flipping and
    recolouring them on each use. Helps when a training step is faster than rendering.
    """

    def examples(self) -> Examples:
        found: Examples
        if self.source == "collages":
            found = CollageExamples(self.collages, self.epoch_examples or WORLDS_PER_EPOCH)
        else:
            found = super().examples()
        if self.teacher.videos is not None:
            pairs = FlowExamples(VideoSource(self.teacher.videos, self.gap), self.augment, self.example_size())
            found = TaughtExamples(found, pairs, self.teacher)
        if self.reuse:
            found = ReusedExamples(found, self.augment)
        return found if self.degrade == FlowDegradation() else DegradedExamples(found, self.degrade)

    @model_validator(mode="after")
    def _some_parts(self) -> FlowData:
        if self.source == "videos" and (self.reuse or self.teacher.videos or self.degrade != FlowDegradation()):
            raise ValueError(
                "data.degrade, data.reuse and data.teacher need labelled examples; set data.source=world or files"
            )
        if self.source == "collages" and self.teacher.videos:
            raise ValueError("data.teacher cannot be mixed with data.source=collages; set data.source=world or files")
        if (self.source == "files") != bool(self.parts):
            raise ValueError(
                f"data.source=files needs data.parts, and no other source takes them; got data.source={self.source} "
                f"with {len(self.parts)} data.parts"
            )
        if (self.source == "videos") != (self.path is not None):
            raise ValueError(
                "data.source=videos needs data.path=FOLDER, and no other source takes a path; got "
                f"data.source={self.source} with data.path={self.path}"
            )
        return self

    def _examples_of_files(self) -> Examples:
        if self.path is not None:
            return FlowExamples(VideoSource(self.path, self.gap), self.augment, self.crop)
        for part in self.parts:
            family = part.name.split("/")[0]
            if part.root is None and family not in self.roots:
                raise ConfigError(f"{part.name} has no folder; add data.roots.{family}=FOLDER")
        mixed = flow.build_flow_mix(flow.FlowMixSettings(parts=self.parts, roots=self.roots))
        flow.check_flow_datasets([mixed], allowed=self.max_missing)
        return FlowExamples(mixed, self.augment, self.crop)

    def example_size(self) -> tuple[int, int]:
        return {"world": self.world.size, "collages": self.collages.size}.get(self.source, self.crop)

    def held_out(self, name: str, root: Path | None, limit: int) -> flow.FlowDataset:
        """Open what is measured on during training: held-out synthetic scenes, or a dataset by its name."""
        if name == "world":
            return flow.WorldFlow(self.world, held_out_seeds(limit))
        if name == CollageFlow.name:
            return CollageFlow(self.collages, limit)
        if name == flow.PhotographedFlow.name:
            return flow.PhotographedFlow()
        folder = root or self.roots.get(name.split("/")[0])
        if folder is None:
            raise ConfigError(f"evaluation.dataset={name} is read from files; set evaluation.root=FOLDER")
        return flow.build_flow_dataset(name, folder)

    def _panels(self, example: Example) -> list[tuple[str, Image.Image]]:
        panels = [(name, _picture(example[name])) for name in ("source", "target")]
        if "flow" in example:
            panels.append(("flow", flow_picture(np.moveaxis(example["flow"], 0, -1), valid=example["valid"])))
        return panels


class FlowExamples:
    """Augmented pairs of frames for `SupervisedBatches`: of a dataset, or of videos, whose flow nobody knows.

    Every turn of a video draws another pair; `crop` is the height and width of an example.
    """

    def __init__(self, pairs: flow.FlowDataset | VideoSource, augment: flow.FlowAugment, crop: tuple[int, int]) -> None:
        self.pairs, self.augment, self.crop = pairs, augment, crop

    def __len__(self) -> int:
        return len(self.pairs)

    def example(self, index: int, generator: np.random.Generator) -> Example:
        if isinstance(self.pairs, VideoSource):
            (clip,) = self.pairs.clips(index, 1, generator)
            size = clip.first.shape[:2]
            nowhere = np.zeros(size, bool)
            sample = flow.FlowSample(clip.first, clip.second, np.zeros((*size, 2), np.float32), nowhere, clip.name)
        else:
            sample = self.pairs[index]
        sample = flow.augment_flow(sample, self.augment, self.crop, generator)
        frames = {"source": _channels_first(sample.first), "target": _channels_first(sample.second)}
        if isinstance(self.pairs, VideoSource):
            return frames
        return {**frames, "flow": _channels_first(sample.flow), "valid": np.ascontiguousarray(sample.valid)}

    def fingerprint(self) -> dict[str, Any]:
        return dict(self.pairs.fingerprint())


class TaughtExamples:
    """Labelled examples, a share of which is replaced by pairs of videos with a teacher's flow."""

    def __init__(self, labelled: Examples, pairs: FlowExamples, settings: FlowTeacher) -> None:
        self.labelled, self.pairs, self.settings = labelled, pairs, settings
        self.teacher = MidwayNetwork.from_pretrained(settings.weights).requires_grad_(False)
        self.teacher.require_flow_head()

    def __len__(self) -> int:
        return len(self.labelled)

    def example(self, index: int, generator: np.random.Generator) -> Example:
        if generator.random() >= self.settings.share:
            found = self.labelled.example(index, generator)
            return {"occluded": np.zeros_like(found["valid"]), **found}
        frames = self.pairs.example(index % len(self.pairs), generator)
        normalise = self.teacher.image_processor.normalisation
        taught = self.teacher.flow(*(normalise(torch.from_numpy(frame)[None] / 255) for frame in frames.values()))
        valid = (taught.uncertainty[0].exp() < self.settings.max_scale).numpy()
        return {**frames, "flow": taught.flow[0].numpy(), "valid": valid, "occluded": np.zeros_like(valid)}

    def fingerprint(self) -> dict[str, Any]:
        return {**self.labelled.fingerprint(), "taught": self.pairs.fingerprint()}


class ReusedExamples:
    """Examples of flow that depend on their number alone and are made once; visits vary them cheaply."""

    def __init__(self, examples: Examples, augment: flow.FlowAugment) -> None:
        self.examples, self.fingerprint = examples, examples.fingerprint
        self.augment = augment
        self._kept: dict[int, Example] = {}

    def __len__(self) -> int:
        return len(self.examples)

    def example(self, index: int, draw: np.random.Generator, /) -> Example:
        if index not in self._kept:
            self._kept[index] = self.examples.example(index, generator(len(self), "reused", index))
        x = -1 if draw.random() < self.augment.horizontal_flip else 1
        y = -1 if draw.random() < self.augment.vertical_flip else 1
        found = {name: array[..., ::y, ::x] for name, array in self._kept[index].items()}
        order, contrast = draw.permutation(3), min(1.0, draw.uniform(0.2, 1.6))
        levels = (contrast * np.arange(256) + draw.uniform(0, 255 * (1 - contrast))).astype(np.uint8)
        frames = {name: levels[found[name][order]] for name in ("source", "target")}
        return {**found, **frames, "flow": found["flow"] * np.array([x, y], np.float32)[:, None, None]}


class SegmentationData(TaskData):
    """Labelled pictures."""

    learned: ClassVar[Literal["flow", "segmentation"]] = "segmentation"

    dataset: str | None = None
    """For `files`: the dataset name, e.g. `bdd100k/train`, or `folder` for your own."""

    root: Path | None = None
    """Folder of the dataset."""

    options: Annotated[dict[str, Any], KeywordsOf(FolderLayout, "options")] = Field(default_factory=dict)
    """File layout and label encoding, if they differ from the published dataset's (keys of `FolderLayout`)."""

    pipeline: SegmentationPipeline = SegmentationPipeline()
    """Resizing, crops and colour jitter, for `files`."""

    cache: CacheSettings | None = None
    """For `files` and a frozen encoder: encode each image once and train on crops of its features, in place of
    `pipeline`. This is fast enough for a CPU. The head sees no pixels in training."""

    @model_validator(mode="after")
    def _some_dataset(self) -> SegmentationData:
        if self.cache is not None and self.source != "files":
            raise ValueError(f"data.cache needs data.source=files, got {self.source}")
        if (self.source == "files") != (self.dataset is not None):
            raise ValueError(
                f"data.source=files needs data.dataset, and no other source takes one; got data.source={self.source} "
                f"with data.dataset={self.dataset}"
            )
        if self.dataset is not None and self.dataset not in SEGMENTATION_DATASETS:
            raise ValueError(f"unknown dataset {self.dataset!r}; choose from: {', '.join(SEGMENTATION_DATASETS)}")
        return self

    def classes(self) -> tuple[tuple[str, ...], tuple[tuple[int, int, int], ...]]:
        """Return names and colours of the classes. Only an export that brings its own is opened for this."""
        if self.dataset is None:
            return CLASSES, PALETTE
        if "classes" not in self.options and self.root and is_export(self.dataset, self.root, self.options):
            export = build_segmentation_dataset(self.dataset, self.root, **self.options)
            return export.classes, export.palette
        layout = SEGMENTATION_DATASETS[self.dataset].model_copy(update=self.options)
        found = class_list(layout.classes, layout.palette)
        return found.names, found.palette

    def _examples_of_files(self) -> Examples:
        dataset = self._open(self.dataset or "", self.root, "data")
        check_segmentation_dataset(dataset)
        if self.cache is None:
            return SegmentationExamples(dataset, self.pipeline)

        partial = None
        if self.cache.partial is not None:
            layout = self.options | {"images": "images", "labels": "labels", "published": None}
            partial = build_segmentation_dataset(self.dataset or "", self.cache.partial, **layout)
            check_segmentation_dataset(partial)
        return CachedExamples(dataset, partial, self.cache)

    def save_pictures(self, examples: Examples, folder: Path, *, seed: int) -> None:
        if isinstance(examples, CachedExamples):  # features cannot be drawn
            examples = SegmentationExamples(examples.dataset, self.pipeline)
        super().save_pictures(examples, folder, seed=seed)

    def example_size(self) -> tuple[int, int]:
        return self.world.size if self.source == "world" else self.pipeline.crop

    def held_out(self, name: str, root: Path | None, limit: int) -> SegmentationDataset:
        """Open what is measured on during training: held-out synthetic scenes, or a dataset by its name."""
        if name == "world":
            return WorldSegmentation(self.world, held_out_seeds(limit))
        return self._open(name, root or self.root, "evaluation")

    def batches(
        self, examples: Examples, *, normalisation: Normalisation = IMAGENET, **options: Any
    ) -> SupervisedBatches | WorldBatches:
        """Return what feeds the engine; pictures are padded with what is nearest to 0 once normalised."""
        if isinstance(examples, SegmentationExamples):
            padding = padding_for(normalisation)
            examples = SegmentationExamples(examples.dataset, examples.pipeline, padding=padding)
        return super().batches(examples, normalisation=normalisation, **options)

    def _panels(self, example: Example) -> list[tuple[str, Image.Image]]:
        _, palette = self.classes()
        colours = np.full((256, 3), 128, np.uint8)
        colours[: len(palette)] = palette
        return [("picture", _picture(example["image"])), ("classes", Image.fromarray(colours[example["labels"]]))]

    def _open(self, name: str, root: Path | None, section: str) -> SegmentationDataset:
        if root is None:
            raise ConfigError(f"{section}.dataset={name} is read from files; set {section}.root=FOLDER")
        options = self.options
        if root != self.root and is_export(name, root, options):
            classes, palette = self.classes()  # an export for evaluation may lack classes, or order them differently
            options = options | {"classes": classes, "palette": palette}
        return build_segmentation_dataset(name, root, **options)


class SegmentationExamples:
    """Augmented pictures of a dataset for `SupervisedBatches`; `padding` is the colour of what lies beyond an edge."""

    def __init__(
        self, dataset: SegmentationDataset, pipeline: SegmentationPipeline, *, padding: Colour = PADDING
    ) -> None:
        self.dataset, self.pipeline, self.padding = dataset, pipeline, padding

    def __len__(self) -> int:
        return len(self.dataset)

    def example(self, index: int, generator: np.random.Generator) -> Example:
        sample = augment_segmentation(self.dataset[index], self.pipeline, generator, padding=self.padding)
        return {"image": _channels_first(sample.image), "labels": np.ascontiguousarray(sample.labels)}

    def fingerprint(self) -> dict[str, Any]:
        return dict(self.dataset.fingerprint())
