"""transformers' own common tests on our classes. Its DINOv2, SegFormer and VideoMAE are the controls."""

import re
import unittest
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import transformers
from common_tests import FOLDER, common_module, run_test

import midway_hub as mh
from midway_hub.models.auto.segmentation import MidwayForSemanticSegmentation
from midway_hub.models.auto.video_classification import MidwayForVideoClassification
from midway_hub.models.processing.video_processor import MidwayVideoProcessor

pytest.importorskip("parameterized")
pytestmark = [
    pytest.mark.whole,
    pytest.mark.skipif(not FOLDER.is_dir(), reason="`python tests/support/common_tests.py` fetches these tests"),
    pytest.mark.filterwarnings("ignore"),
]

DIFFERENT = {
    r"(network|backbone_model): test_training": "it knows models without a loss by their names in transformers",
    r"test_from_pretrained_no_checkpoint": "`state_dict=` is refused by name",
    r"test_model_weights_reload_no_missing_tied_weights": "a file that lacks weights is refused",
    r"test_call_numpy_4_channels": "frames always become RGB, and their layout is read from their shape",
    r"test_image_processor_from_dict_with_kwargs_has_attributes": "there is no switch `do_convert_rgb`",
    r"test_video_processor_from_dict_with_kwargs": "frames are not cropped, and `size` is one number",
    r"test_call_sample_frames": "there is no `fps`, and a video with fewer than `num_frames` frames is accepted",
    # These skip themselves.
    r"(network|backbone_model): test_can_init_all_missing_weights": "it chooses models by their copyright year",
    r"test_can_capture_specific_layers_hidden_states|test_capture_outputs_decorator": "no hooks capture the outputs",
    r"test_can_load_from_already_mapped_keys|test_reverse_loading_mapping": "no keys are renamed on loading",
    r"processor_explicit_none_preserved": "there are no switches such as `do_resize`",
}
"""Patterns of `suite: test` that the control passes and our class does not, with the reason."""

SIZES = {"image_size": 32, "patch_size": 8, "hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
OURS = SIZES | {
    "levels": [0],
    "motion_dim": 8,
    "midway_depth": 1,
    "midway_heads": 1,
    "backward_heads": 2,
    "predictor_depth": 1,
    "predictor_heads": 2,
    "target_network": "shared",
}
HEAD = {"name": "linear", "classes": ["road", "car"], "palette": [[0, 0, 0]] * 2, "layers": [-1]}
SEGFORMER = {
    "num_encoder_blocks": 2,
    "depths": [1, 1],
    "sr_ratios": [1, 1],
    "hidden_sizes": [32, 32],
    "patch_sizes": [7, 1],
    "strides": [8, 1],
    "num_attention_heads": [2, 2],
    "mlp_ratios": [4, 4],
    "decoder_hidden_size": 16,
}
IMAGES = (2, 3, 32, 32)
CLIPS = (2, 2, 3, 32, 32)
PATCHES = 16


def model_case(model_class, settings, shape, tokens, labels=None, mixin=("test_modeling_common", "ModelTesterMixin")):
    """Return the common tests of a model, which has so many tokens for inputs of a shape."""

    def get_config():
        return model_class.config_class(**settings)

    def prepare_inputs(self, inputs, model_class, return_labels=False):
        return inputs | ({"labels": torch.ones(labels, dtype=torch.long)} if return_labels and labels else {})

    tester = SimpleNamespace(
        **SIZES,
        batch_size=shape[0],
        seq_length=tokens,
        is_training=True,
        get_config=get_config,
        prepare_config_and_inputs_for_common=lambda: (get_config(), {"pixel_values": torch.randn(shape)}),
    )
    attributes = {
        "model_tester": tester,
        "all_model_classes": (model_class,),
        "config_class": model_class.config_class,
        "test_resize_embeddings": False,  # of a vocabulary
        "_prepare_for_class": prepare_inputs,  # theirs knows the labels of a model by its name in transformers
    }
    return type("Case", (getattr(common_module(mixin[0]), mixin[1]), unittest.TestCase), attributes)


def segmenter_case():
    """Return the common tests of the segmenter, whose loss must reach all weights but those of the dynamics."""
    model_class = MidwayForSemanticSegmentation

    class Case(model_case(model_class, OURS | {"segmentation_head": HEAD}, IMAGES, 1 + PATCHES, labels=(2, 32, 32))):
        def check_training_gradient_checkpointing(self, *args, **kwargs):
            # It exempts only frozen weights. The dynamics stay trainable, as in the optimizers of stored runs.
            with patch.object(model_class, "unused_parts", lambda net: [net.dynamics]):
                super().check_training_gradient_checkpointing(*args, **kwargs)

    return Case


def backbone_case(model_class, settings):
    return model_case(model_class, settings, IMAGES, 1 + PATCHES, mixin=("test_backbone_common", "BackboneTesterMixin"))


def image_processor_case(processor_class, settings):
    common = common_module("test_image_processing_common")

    class Tester(common.ImageProcessingTester):
        size = {"height": 16, "width": 24}  # noqa: RUF012
        num_labels = 3

        def _get_image_processing_classes(self):
            return {"torchvision": processor_class}

        def prepare_image_processor_dict(self):
            return dict(settings)

    mixins = (common.ImageProcessingTestMixin, common.PostProcessSemanticSegmentationTestMixin, unittest.TestCase)
    return type("Case", mixins, {"image_processor_tester_class": Tester, "test_cast_dtype": True})


def video_processor_case(processor_class, settings):
    common = common_module("test_video_processing_common")

    class Tester:
        batch_size = 2
        num_frames = 8
        num_channels = 3

        def prepare_video_inputs(self, **options):
            return common.prepare_video_inputs(self.batch_size, self.num_frames, self.num_channels, 30, 60, **options)

        def expected_output_video_shape(self, videos):
            return self.num_frames, self.num_channels, 18, 18

    attributes = {
        "fast_video_processing_class": processor_class,
        "video_processor_dict": settings,
        "input_name": "pixel_values",
        "test_cast_dtype": True,
    }

    class Case(type("Settings", (common.VideoProcessingTestMixin,), attributes), unittest.TestCase):
        def setUp(self):
            super().setUp()
            self.video_processor_tester = Tester()  # some tests change it

    return Case


SUITES = {  # each makes the test cases of our class and of its control
    "network": lambda: (
        model_case(mh.MidwayNetwork, OURS, IMAGES, 1 + PATCHES),
        model_case(transformers.Dinov2Model, SIZES, IMAGES, 1 + PATCHES),
    ),
    "backbone_model": lambda: (
        model_case(mh.MidwayBackbone, OURS, IMAGES, 1 + PATCHES),
        model_case(transformers.Dinov2Backbone, SIZES, IMAGES, 1 + PATCHES),
    ),
    "backbone": lambda: (backbone_case(mh.MidwayBackbone, OURS), backbone_case(transformers.Dinov2Backbone, SIZES)),
    "segmentation": lambda: (
        segmenter_case(),
        model_case(transformers.SegformerForSemanticSegmentation, SEGFORMER, IMAGES, PATCHES, labels=(2, 32, 32)),
    ),
    "video_classification": lambda: (
        model_case(MidwayForVideoClassification, OURS, CLIPS, 1 + PATCHES, labels=(2,)),
        model_case(
            transformers.VideoMAEForVideoClassification,
            SIZES | {"num_frames": 2, "intermediate_size": 32},
            CLIPS,
            PATCHES,
            labels=(2,),
        ),
    ),
    "image_processor": lambda: (
        image_processor_case(mh.MidwayImageProcessor, {"fit": "resize", "size": [16, 24], "multiple": 8}),
        image_processor_case(transformers.SegformerImageProcessor, {"size": {"height": 16, "width": 24}}),
    ),
    "video_processor": lambda: (
        video_processor_case(MidwayVideoProcessor, {"size": 18, "multiple": 2}),
        video_processor_case(
            transformers.VideoMAEVideoProcessor,
            {"size": {"shortest_edge": 20}, "crop_size": {"height": 18, "width": 18}},
        ),
    ),
}


@cache
def compare(suite):
    """Return the number of tests that our class passes, and its reports of the others that it should pass.

    A test that our class does not pass is run on the control. It does not count if that has the same outcome: it then
    needs something else, such as a GPU or a vocabulary.
    """
    ours, control = SUITES[suite]()
    passed = 0
    differences = {}
    for name in unittest.defaultTestLoader.getTestCaseNames(ours):
        outcome, report = run_test(ours, name)
        passed += outcome == "passed"
        if outcome != "passed" and run_test(control, name)[0] != outcome:
            differences[f"{suite}: {name}"] = report
    return passed, differences


@pytest.fixture(autouse=True)
def _like_their_suite(monkeypatch, pytestconfig):
    """Declare the marks of transformers' tests, and keep them off the network."""
    for file in FOLDER.glob("*.py"):
        for mark in set(re.findall(r"\bmark\.(\w+)", file.read_text(encoding="utf-8"))):
            pytestconfig.addinivalue_line("markers", mark)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)


@pytest.mark.parametrize("suite", SUITES)
def test_common_tests_pass(suite):
    passed, differences = compare(suite)
    unexplained = [name for name in differences if not any(re.search(pattern, name) for pattern in DIFFERENT)]
    assert not unexplained, "\n".join(f"{name}\n{differences[name]}" for name in unexplained)
    assert passed > len(differences)


def test_every_reason_is_needed():
    names = "\n".join(name for suite in SUITES for name in compare(suite)[1])
    assert [pattern for pattern in DIFFERENT if not re.search(pattern, names)] == []
