"""Frame pairs with ground-truth flow: datasets, mixtures, synthetic scenes and augmentation."""

from midway_hub.training.data.flow.augment import FlowAugment, augment_flow
from midway_hub.training.data.flow.builtin import PhotographedFlow, WorldFlow
from midway_hub.training.data.flow.files import FileForm, FlowDataset, FlowSample, FlowSet, PairFiles, PairList
from midway_hub.training.data.flow.mixtures import (
    PAPER_MIX,
    FlowCheck,
    FlowMixSettings,
    FlowPart,
    MixedFlow,
    build_flow_mix,
    check_flow_datasets,
)
from midway_hub.training.data.flow.registry import (
    FLOW_DATASETS,
    build_flow_dataset,
    check_flow_name,
    register_flow_dataset,
)

__all__ = [
    "FLOW_DATASETS",
    "PAPER_MIX",
    "FileForm",
    "FlowAugment",
    "FlowCheck",
    "FlowDataset",
    "FlowMixSettings",
    "FlowPart",
    "FlowSample",
    "FlowSet",
    "MixedFlow",
    "PairFiles",
    "PairList",
    "PhotographedFlow",
    "WorldFlow",
    "augment_flow",
    "build_flow_dataset",
    "build_flow_mix",
    "check_flow_datasets",
    "check_flow_name",
    "register_flow_dataset",
]
