"""The `problem_type` of a video classifier's adapter, whatever happens to its card; and the tags of a model."""

import json

import pytest
import torch
from peft import LoraConfig, get_peft_model
from tiny_networks import make_minimal_net
from transformers import AutoModelForVideoClassification as AutoClassifier

CLIPS = torch.randn(2, 2, 3, 32, 32, generator=torch.Generator().manual_seed(0))
LABELS = torch.tensor([[1.0, 1.0], [0.0, 1.0]])
MULTI_LABEL = "multi_label_classification"
LORA = {"r": 2, "target_modules": ["qkv"], "modules_to_save": ["classifier"]}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("base")
    make_minimal_net().save_pretrained(folder)
    return folder


def save_adapter(base, folder, problem_type, *, early_processor=True, labels=LABELS):
    net = AutoClassifier.from_pretrained(base, num_labels=2, num_frames=2, problem_type=problem_type)
    processor = net.video_processor
    model = get_peft_model(net, LoraConfig(**LORA))
    model.train()(pixel_values=CLIPS, labels=labels)
    model.save_pretrained(folder, save_embedding_layers=False)
    (processor if early_processor else net.video_processor).save_pretrained(folder)


def replace_card(folder):
    (folder / "README.md").write_text("# Gestures\n", encoding="utf-8")


def loaded_type(folder, **options):
    return AutoClassifier.from_pretrained(folder, num_labels=2, **options).config.problem_type


@pytest.mark.parametrize(
    ("given", "early_processor", "expected"),
    [(MULTI_LABEL, True, MULTI_LABEL), ("regression", True, "regression"), (None, False, MULTI_LABEL)],
)
def test_problem_type_outlasts_the_card(given, early_processor, expected, base, tmp_path):
    save_adapter(base, tmp_path, given, early_processor=early_processor)
    replace_card(tmp_path)
    assert loaded_type(tmp_path) == expected


@pytest.mark.parametrize(("labels", "expected"), [(LABELS, MULTI_LABEL), (None, None)])
def test_type_that_nothing_stores_is_asked_for(labels, expected, base, tmp_path):
    save_adapter(base, tmp_path, None, labels=labels)
    assert loaded_type(tmp_path) == expected
    replace_card(tmp_path)
    with pytest.raises(ValueError, match="problem_type="):
        loaded_type(tmp_path)
    assert loaded_type(tmp_path, problem_type=MULTI_LABEL) == MULTI_LABEL


def test_processor_without_the_field_still_loads(base, tmp_path):
    save_adapter(base, tmp_path, MULTI_LABEL)
    file = tmp_path / "video_preprocessor_config.json"
    settings = json.loads(file.read_bytes())
    del settings["problem_type"]
    file.write_text(json.dumps(settings), encoding="utf-8")
    assert loaded_type(tmp_path) == MULTI_LABEL
    replace_card(tmp_path)
    assert loaded_type(tmp_path) is None


def test_reading_tags_changes_nothing(base):
    net = AutoClassifier.from_pretrained(base, problem_type=MULTI_LABEL)
    net.add_model_tags("gestures")
    net.add_model_tags(["gestures", "video"])
    plain = net.model_tags
    net.add_adapter(LoraConfig(**LORA))
    attributes = dict(vars(net))
    assert net.model_tags == ["gestures", "video", "midway-multi-label"]
    assert plain == ["gestures", "video"]
    assert vars(net) == attributes


def test_only_training_passes_set_the_size(base):
    net = AutoClassifier.from_pretrained(base, num_frames=2).train()
    net(CLIPS)
    with torch.no_grad():
        net(torch.randn(1, 2, 3, 48, 48))
    assert net.video_processor.size == 32
