"""`num_labels`, `id2label` and `label2id`, as tutorials of transformers use them."""

import numpy as np
import pytest
import torch
from commands import invoke
from peft import LoraConfig, get_peft_model
from PIL import Image
from tiny_networks import make_minimal_net
from transformers import AutoConfig, AutoModel, Trainer, TrainingArguments, pipeline
from transformers import AutoModelForSemanticSegmentation as AutoSegmenter

import midway_hub as mh
from midway_hub.cli import app
from midway_hub.models.heads.base import build_head
from midway_hub.models.storage.weight_checks import WeightsMismatchError

NAMES = ["concrete", "crack", "rust"]
ID2LABEL = dict(enumerate(NAMES))
LABEL2ID = {name: index for index, name in ID2LABEL.items()}
PIXELS = torch.linspace(-1, 1, 3 * 32 * 32).view(1, 3, 32, 32)


def assert_classes(model, names):
    assert model.config.id2label == dict(enumerate(names))
    assert model.config.label2id == {name: index for index, name in enumerate(names)}
    assert model.segment(PIXELS).logits.shape == (1, len(names), 32, 32)


@pytest.mark.whole
@pytest.mark.parametrize(
    "keywords",
    [
        {"id2label": ID2LABEL, "label2id": LABEL2ID, "num_labels": 3, "ignore_mismatched_sizes": True},
        {"id2label": {"2": "rust", "0": "concrete", "1": "crack"}},
        {"label2id": LABEL2ID},
    ],
)
def test_new_head_on_pretrained_encoder(keywords, tmp_path):
    model = AutoSegmenter.from_pretrained("midway_pico", **keywords)
    assert_classes(model, NAMES)
    assert all(parameter.requires_grad for parameter in model.segmentation_head.parameters())
    assert torch.equal(model.encode(PIXELS).last, AutoModel.from_pretrained("midway_pico").encode(PIXELS).last)

    model.save_pretrained(tmp_path)
    loaded = AutoSegmenter.from_pretrained(tmp_path)
    assert_classes(loaded, NAMES)
    torch.testing.assert_close(loaded(PIXELS).logits, model(PIXELS).logits)


@pytest.mark.whole
@pytest.mark.parametrize("loader", [AutoSegmenter, AutoModel, mh.MidwayNetwork])
def test_num_labels_without_a_head(loader, tiny_net, tmp_path):
    tiny_net.save_pretrained(tmp_path)
    assert_classes(loader.from_pretrained(tmp_path, num_labels=2), ["LABEL_0", "LABEL_1"])


@pytest.mark.whole
@pytest.mark.parametrize("name", ["midway_pico", "midway_pico_fast"])
def test_labels_of_a_given_config(name):
    config = AutoConfig.from_pretrained(name, id2label=ID2LABEL)
    assert_classes(AutoSegmenter.from_pretrained(name, config=config), NAMES)


@pytest.mark.whole
def test_same_count_keeps_weights(tmp_path):
    model = AutoSegmenter.from_pretrained("midway_pico", num_labels=3)
    model.save_pretrained(tmp_path)
    renamed = AutoSegmenter.from_pretrained(tmp_path, id2label=ID2LABEL)
    assert_classes(renamed, NAMES)
    torch.testing.assert_close(renamed(PIXELS).logits, model(PIXELS).logits)

    renamed.save_pretrained(tmp_path / "renamed")
    assert_classes(AutoSegmenter.from_pretrained(tmp_path / "renamed", num_labels=3), NAMES)


@pytest.mark.parametrize(
    ("keywords", "offending"),
    [
        ({"num_labels": 1}, "num_labels.*1"),
        ({"num_labels": 4, "id2label": ID2LABEL}, "4.*3"),
        ({"id2label": {1: "a", 2: "b"}}, "id2label"),
        ({"id2label": {0: "a", 1: "a"}}, "id2label"),
        ({"id2label": NAMES}, "id2label"),
        ({"id2label": {0: "a", 1: "b"}, "label2id": {"a": 1, "b": 0}}, "label2id"),
    ],
)
def test_invalid_labels(keywords, offending):
    with pytest.raises(ValueError, match=offending):
        AutoSegmenter.from_pretrained("midway_pico", **keywords)


def test_label_without_a_class():
    model = AutoSegmenter.from_pretrained("midway_pico", num_labels=3)
    with pytest.raises(ValueError, match="11"):
        model(PIXELS, labels=torch.full((1, 32, 32), 11))


@pytest.mark.whole
def test_trained_folder_has_the_names(tmp_path):
    labels = np.zeros((60, 60), np.uint8)
    labels[:, 32:] = 2
    image = Image.fromarray(np.array([[30, 30, 200], [0, 0, 0], [220, 120, 20]], np.uint8)[labels])
    image.save(tmp_path / "wall.png")

    model = AutoSegmenter.from_pretrained("midway_pico", id2label=ID2LABEL)
    processor = model.image_processor
    arguments = TrainingArguments(tmp_path / "run", max_steps=30, learning_rate=1e-2, use_cpu=True, report_to="none")
    trainer = Trainer(
        model,
        arguments,
        data_collator=lambda rows: processor(*map(list, zip(*rows, strict=True))),
        train_dataset=[(image, labels)],
        processing_class=processor,
    )
    trainer.train()
    folder = str(tmp_path / "model")
    trainer.save_model(folder)

    result = mh.segment(image, model=folder)
    assert result.names == ID2LABEL
    assert (result.labels == labels).mean() > 0.9
    segments = pipeline("image-segmentation", folder, device="cpu")(image)
    assert {segment["label"] for segment in segments} == {"concrete", "rust"}
    ran = invoke(app, "segment", str(tmp_path / "wall.png"), "--model", folder, "-o", str(tmp_path / "out.png"))
    assert ran.exit_code == 0, ran.output
    assert "rust" in ran.output


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("has_head", [False, True])
@pytest.mark.parametrize("way", ["keyword", "assigned", "id2label", "saved"])
def test_two_labels_of_a_given_config(way, has_head, minimal_net, tmp_path):
    minimal_net.save_pretrained(tmp_path)
    name = "midway_pico" if has_head else tmp_path
    config = AutoConfig.from_pretrained(name, **({"num_labels": 2} if way in ("keyword", "saved") else {}))
    if way == "assigned":
        config.num_labels = 2
    elif way == "id2label":
        config.id2label = {0: "LABEL_0", 1: "LABEL_1"}
    elif way == "saved":
        config.save_pretrained(tmp_path / "config")
        config = AutoConfig.from_pretrained(tmp_path / "config")
    assert_classes(AutoSegmenter.from_pretrained(name, config=config), ["LABEL_0", "LABEL_1"])


def test_default_labels_build_no_head(minimal_net, tmp_path):
    minimal_net.save_pretrained(tmp_path)
    config = mh.MidwayConfig(**AutoConfig.from_pretrained(tmp_path).to_dict())
    assert not AutoModel.from_pretrained(tmp_path, config=config).has_segmentation_head


@pytest.mark.whole
@pytest.mark.parametrize(
    "names", [["rust", "concrete", "crack"], ["algae", "concrete", "crack"], ["algae", *NAMES], ["rust", "crack"]]
)
def test_names_that_stay_keep_their_classes(names, tmp_path):
    model = AutoSegmenter.from_pretrained("midway_pico", id2label=ID2LABEL)
    model.save_pretrained(tmp_path)
    loaded = AutoSegmenter.from_pretrained(tmp_path, id2label=dict(enumerate(names)))
    assert_classes(loaded, names)

    heads = model.segmentation_head, loaded.segmentation_head
    features = torch.randn(5, heads[0].classifier.linear.in_features)
    before, after = (head.classifier(features) for head in heads)
    for row, name in enumerate(names):
        assert [after[:, row].allclose(column, atol=1e-5) for column in before.T] == [name == each for each in NAMES]
        assert [heads[1].config.palette[row] == each for each in heads[0].config.palette] == [
            name == each for each in NAMES
        ]


@pytest.mark.whole
@pytest.mark.parametrize(
    "head", [{"name": "linear", "batch_norm": True}, {"name": "upernet", "layers": (0, 0, 1, 1), "channels": 8}]
)
def test_any_head_is_reordered(head, tmp_path):
    net = make_minimal_net(segmentation_head={**head, "classes": NAMES, "palette": [(0, 0, 0)] * 3}).eval()
    net.save_pretrained(tmp_path)
    loaded = AutoModel.from_pretrained(tmp_path, id2label=dict(enumerate(NAMES[::-1])))
    torch.testing.assert_close(loaded.segment(PIXELS).logits, net.segment(PIXELS).logits.flip(1))


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("way", ["network", "head"])
@pytest.mark.parametrize("names", [[*NAMES, "algae"], NAMES[:2]])
def test_any_head_is_extended_or_cut(names, way, tmp_path):
    net = AutoModel.from_pretrained("midway_pico")
    head = {"name": "linear", "classes": NAMES, "palette": [(0, 0, 0)] * 3}
    net.set_head(build_head("segmentation", head, net.config.feature_info))
    net.save_pretrained(tmp_path / "network")
    net.save_head("segmentation", tmp_path / "head")

    name, options = (tmp_path / way, {}) if way == "network" else ("midway_pico", {"heads": [tmp_path / way]})
    loaded = AutoSegmenter.from_pretrained(name, id2label=dict(enumerate(names)), **options)
    assert_classes(loaded, names)
    torch.testing.assert_close(loaded.segment(PIXELS).logits[:, :3], net.eval().segment(PIXELS).logits[:, : len(names)])


@pytest.mark.whole
def test_adapter_of_a_small_head_in_place_of_another_loads_by_number(tmp_path):
    net = AutoModel.from_pretrained("midway_pico")
    head = {"name": "linear", "classes": NAMES, "palette": [(0, 0, 0)] * 3}
    net.set_head(build_head("segmentation", head, net.config.feature_info))
    net.save_pretrained(tmp_path / "base")
    lora = LoraConfig(target_modules=["qkv"], modules_to_save=["segmentation_head"], init_lora_weights=False)
    trained = get_peft_model(AutoSegmenter.from_pretrained(tmp_path / "base", num_labels=4), lora).eval()
    trained.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)

    names = [*NAMES, "algae"]
    with pytest.raises(WeightsMismatchError, match="num_labels"):
        AutoSegmenter.from_pretrained(tmp_path / "adapter", id2label=dict(enumerate(names)))
    loaded = AutoSegmenter.from_pretrained(tmp_path / "adapter", num_labels=4)
    loaded.config.id2label = dict(enumerate(names))
    torch.testing.assert_close(loaded(pixel_values=PIXELS).logits, trained(pixel_values=PIXELS).logits)


@pytest.mark.whole
def test_adapter_of_another_flow_head_is_refused(tmp_path):
    net = AutoModel.from_pretrained("midway_pico")
    net.set_head(build_head("flow", {"kind": "raft_small"}, net.config.feature_info))
    lora = LoraConfig(target_modules=["qkv"], modules_to_save=["flow_head"])
    get_peft_model(net, lora).save_pretrained(tmp_path, save_embedding_layers=False)
    with pytest.raises(WeightsMismatchError, match="another flow_head"):
        AutoModel.from_pretrained(tmp_path)


@pytest.mark.whole
@pytest.mark.parametrize("options", [{}, {"heads": ["midway_pico"]}])
def test_registered_head_gives_way_to_a_small_one(options):
    model = AutoSegmenter.from_pretrained("midway_pico", id2label={0: "background", 1: "crack"}, **options)
    assert (model.segmentation_head.config.name, model.segmentation_head.config.hidden_dim) == ("guided", 64)


def test_assigned_names_cannot_swap():
    model = AutoSegmenter.from_pretrained("midway_pico", id2label=ID2LABEL)
    model.config.id2label = dict(enumerate(NAMES[::-1]))
    with pytest.raises(ValueError, match="rust"):
        model(PIXELS)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("setting", "index"),
    [("semantic_loss_ignore_index", 0), ("semantic_loss_ignore_index", -100), ("loss_ignore_index", 1)],
)
def test_loss_ignores_the_configured_label(setting, index):
    model = AutoSegmenter.from_pretrained("midway_pico", num_labels=3, **{setting: index})
    labels = torch.tensor([2, 2, index, 255]).repeat(1, 32, 8)
    output = model(PIXELS, labels=labels)
    torch.testing.assert_close(output.loss, -output.logits.log_softmax(1)[:, 2][labels == 2].mean())
