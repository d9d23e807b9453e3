"""Semantic segmentation data: datasets, class lists, label encodings and the augmentation pipeline."""

from midway_hub.training.data.segmentation.classes import (
    CLASS_LISTS,
    ENCODINGS,
    ClassList,
    Encoding,
    LabelError,
    class_list,
)
from midway_hub.training.data.segmentation.datasets import (
    SEGMENTATION_DATASETS,
    FolderLayout,
    LabelledImage,
    SegmentationDataset,
    WorldSegmentation,
    build_segmentation_dataset,
    check_segmentation_dataset,
)
from midway_hub.training.data.segmentation.histogram import LabelHistogram, label_histogram
from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline, augment_segmentation, resize_for_test

__all__ = [
    "CLASS_LISTS",
    "ENCODINGS",
    "SEGMENTATION_DATASETS",
    "ClassList",
    "Encoding",
    "FolderLayout",
    "LabelError",
    "LabelHistogram",
    "LabelledImage",
    "SegmentationDataset",
    "SegmentationPipeline",
    "WorldSegmentation",
    "augment_segmentation",
    "build_segmentation_dataset",
    "check_segmentation_dataset",
    "class_list",
    "label_histogram",
    "resize_for_test",
]
