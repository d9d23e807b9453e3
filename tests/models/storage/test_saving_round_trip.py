"""Every fact has one home: whatever a user edits, a saved network loads as it was, or the edit is refused."""

import json
import random
import re
import warnings
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from commands import run_cli
from peft import LoraConfig, get_peft_model
from safetensors.torch import load, save_file
from tiny_networks import WARPING, make_minimal_net
from torch.testing import assert_close
from transformers import AutoConfig, AutoModel, pipeline
from transformers import AutoModelForSemanticSegmentation as AutoSegmenter
from transformers import AutoModelForVideoClassification as AutoClassifier

import midway_hub as mh
from midway_hub import MidwayConfig, MidwayImageProcessor, MidwayNetwork
from midway_hub.inference.masks.per_frame import segmentation_sizes
from midway_hub.models.auto.segmentation import CHECKED_BATCHES
from midway_hub.models.heads.base import build_head
from midway_hub.models.heads.staleness import IncompatibleHeadError

IMAGE = np.random.default_rng(0).integers(0, 256, (40, 56, 3), dtype=np.uint8)
PIXELS = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))
LABELS = torch.randint(2, (2, 32, 32), generator=torch.Generator().manual_seed(0))
HEAD = {"classes": ("a", "b", "c"), "palette": ((1, 1, 1), (2, 2, 2), (3, 3, 3))}
NAMES = {0: "concrete", 1: "crack", 2: "rust"}


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory):
    """Folders of networks with a segmentation head: on two encoders, on one, and on a published one."""
    networks = {
        "ema": make_minimal_net(segmentation_head=HEAD),
        "shared": make_minimal_net(segmentation_head=HEAD, target_network="shared"),
        "published": MidwayNetwork(MidwayConfig(**WARPING, segmentation_head=HEAD)),
    }
    root = tmp_path_factory.mktemp("checkpoints")
    for name, net in networks.items():
        net.save_pretrained(root / name)
    return {name: str(root / name) for name in networks}


def step(net, loss=None):
    """Train the head and whatever else is trainable, or only what `loss` depends on."""
    trainable = [each for each in net.parameters() if each.requires_grad]
    value = net.train().segment(PIXELS).logits if loss is None else loss(net.train())
    if value.requires_grad:
        value.square().mean().backward()
        torch.optim.Adam(trainable, lr=0.01).step()
    net.zero_grad()
    return net.eval()


def encoder_step(net):
    return step(net, lambda net: net.encoder()(PIXELS))


def reloaded(net, folder):
    net.save_pretrained(folder)
    return type(net).from_pretrained(folder)


EDITS = {
    "rename": lambda net: setattr(net.config, "id2label", dict(NAMES)),
    "rename one": lambda net: net.config.id2label.update({1: "one"}),
    "other count": lambda net: setattr(net.config, "id2label", {0: "x", 1: "y"}),
    "num_labels": lambda net: setattr(net.config, "num_labels", 4),
    "new head": lambda net: net.set_head(build_head("segmentation", HEAD, net.config.feature_info)),
    "new processor": lambda net: setattr(net, "image_processor", MidwayImageProcessor(fit="contain", size=48)),
    "size": lambda net: setattr(net.image_processor, "size", {"height": 32, "width": 64}),
    "mean": lambda net: setattr(net.image_processor, "image_mean", [0.5] * 3),
    "reduce labels": lambda net: setattr(net.image_processor, "do_reduce_labels", True),
    "unknown setting": lambda net: setattr(net.image_processor, "do_resize", False),
    "unfreeze": lambda net: net.unfreeze_encoder(),
    "unfreeze one": lambda net: net.unfreeze_encoder(1),
    "freeze encoder": lambda net: net.encoder().requires_grad_(False),
    "freeze head": lambda net: net.segmentation_head.requires_grad_(False),
    "train dynamics": lambda net: net.dynamics.requires_grad_(True),
    "step": step,
}


COMPILABLE = r"(student|teacher)(\.blocks\.\d+(\.mlp)?)?|dynamics|segmentation_head"


def compile_parts(net, rng):
    """Wrap up to three parts in `torch.compile`, which may contain each other."""
    names = [name for name, _ in net.named_modules() if re.fullmatch(COMPILABLE, name)]
    for name in sorted(rng.sample(names, rng.randint(1, 3)), reverse=True):
        net.set_submodule(name, torch.compile(net.get_submodule(name), backend="eager"))


@pytest.fixture(autouse=True)
def _without_tracing():
    """Saving depends on the wrappers of `torch.compile`, not on its graphs, which take long to trace."""
    with torch.compiler.set_stance("force_eager"):
        yield


def facts(net):
    result = mh.segment(IMAGE, model=net, confidence=True, progress=False)
    return result.confidence, {
        "names": result.names,
        "id2label": net.config.id2label,
        "processor": net.image_processor.to_dict(),
        "trainable": [name.replace("._orig_mod", "") for name, each in net.named_parameters() if each.requires_grad],
    }


@pytest.mark.whole
@pytest.mark.matrix(keep=16)
@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.parametrize("seed", range(48))
def test_edits_survive_or_are_refused(seed, checkpoints, tmp_path):
    rng = random.Random(seed)
    auto_class = rng.choice([AutoModel, AutoSegmenter])
    net = auto_class.from_pretrained(rng.choice([*checkpoints.values()]))
    edits = rng.choices([*EDITS], k=rng.randint(1, 4))
    try:
        for name in edits:
            EDITS[name](net)
        if seed % 2:
            compile_parts(net, rng)
        net.save_pretrained(tmp_path)
    except TypeError, ValueError:
        refusable = {"unknown setting", *(("other count", "num_labels") if auto_class is AutoSegmenter else ())}
        assert refusable & {*edits}, edits
        return

    (before, expected), (after, loaded) = facts(net), facts(auto_class.from_pretrained(tmp_path))
    assert loaded == expected, edits
    assert_close(after, before)


# Your own classes, in every form that is saved

CLIPS = torch.randn(2, 3, 3, 32, 32, generator=torch.Generator().manual_seed(0))
PROCESSORS = [
    {},
    {"size": {"height": 64, "width": 32}},
    {"fit": "contain", "size": (64, 32), "resample": "bilinear"},
    {"fit": "crop", "size": (48, 32)},
    {"fit": "patches", "size": 50},
]
FORMS = ["whole", "reordered", "another class", "adapter", "add_adapter", "merged"]


def own_classes(rng):
    """Return keywords of `from_pretrained` for two or three classes."""
    count = rng.choice([2, 3])
    return rng.choice([{"num_labels": count}, {"id2label": dict(enumerate(rng.sample([*NAMES.values()], count)))}])


def with_lora(net, form, layer):
    """Add an adapter if the form has one, and return what saves it."""
    config = LoraConfig(r=2, target_modules=["qkv"], modules_to_save=[layer], init_lora_weights=False)
    if form == "add_adapter":
        net.add_adapter(config)
    return get_peft_model(net, config) if form in ("adapter", "merged") else net


def through(form, saver, net, folder, classes, processor):
    """Save a model and load it. An adapter must be refused until it has its names, and a `processor` that changed."""
    loader = type(net)
    if form == "adapter":
        saver.save_pretrained(folder, save_embedding_layers=False)
    else:
        (saver.merge_and_unload() if form == "merged" else net).save_pretrained(folder)

    if form == "adapter" and processor is not None:
        with pytest.raises(ValueError, match="processor"):
            loader.from_pretrained(folder, **classes)
        processor.save_pretrained(folder)
    if form in ("adapter", "add_adapter"):
        with pytest.raises(ValueError, match="id2label"):
            loader.from_pretrained(folder)
        return loader.from_pretrained(folder, **classes)
    if form == "reordered" and "id2label" in classes:
        return loader.from_pretrained(folder, id2label=dict(enumerate(net.config.label_names[::-1])))

    if form == "another class":
        for other in (AutoModel, AutoSegmenter):
            with pytest.raises(FileExistsError) if net.labels_of == "video" else nullcontext():
                other.from_pretrained(folder).save_pretrained(folder)
        AutoClassifier.from_pretrained(folder).save_pretrained(folder)
    return loader.from_pretrained(folder)


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("form", [*FORMS, "head"])
def test_segmenter_runs_as_trained(form, seed, checkpoints, tmp_path):
    rng = random.Random(f"{form} {seed}")
    base, classes, settings = [*checkpoints.values()][seed], own_classes(rng), rng.choice(PROCESSORS)
    net = AutoSegmenter.from_pretrained(base, config=AutoConfig.from_pretrained(base, **classes))
    if settings:
        net.image_processor = MidwayImageProcessor(**{**net.image_processor.to_dict(), **settings})
    net.encoder().requires_grad_(False)
    saver = with_lora(net, form, "segmentation_head")
    expected = mh.segment(IMAGE, model=step(net), confidence=True, progress=False)

    if form == "head":
        net.save_head("segmentation", tmp_path)
        loaded = AutoModel.from_pretrained(base, heads=[tmp_path])
    else:
        loaded = through(form, saver, net, tmp_path, classes, net.image_processor if settings else None)
    result = mh.segment(IMAGE, model=loaded, confidence=True, progress=False)
    assert sorted(result.names.values()) == sorted(expected.names.values())
    assert len(result.names) == classes.get("num_labels", len(classes.get("id2label", ())))
    assert_close(result.confidence, expected.confidence, atol=1e-4, rtol=0)
    names = [np.array([*each.names.values()])[each.labels] for each in (result, expected)]
    assert (names[0] == names[1]).mean() > 0.99


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("form", FORMS)
def test_classifier_runs_as_trained(form, seed, checkpoints, tmp_path):
    rng = random.Random(f"{form} {seed}")
    base, classes = [*checkpoints.values()][seed], own_classes(rng)
    problem_type = rng.choice(["single_label_classification", "multi_label_classification"])
    net = AutoClassifier.from_pretrained(base, num_frames=3, problem_type=problem_type, **classes)
    net.remove_head("segmentation")
    saver = with_lora(net, form, "classifier")
    step(net, lambda net: net(CLIPS).logits - 1)

    def facts(model):
        logits = dict(zip(model.config.label_names, model(CLIPS).logits.T, strict=True))
        return logits, (model.video_processor.size, model.config.num_frames)

    before, settings = facts(net)
    loaded = through(form, saver, net, tmp_path, classes, net.video_processor)
    after, loaded_settings = facts(loaded)
    assert loaded_settings == settings == (32, 3)
    assert_close(after, before, atol=1e-3, rtol=1e-3)
    assert loaded.config.problem_type == problem_type


# Names


@pytest.mark.parametrize("auto_class", [AutoModel, AutoSegmenter])
def test_assigned_names_take_effect(auto_class, checkpoints, tmp_path):
    net = auto_class.from_pretrained(checkpoints["shared"])
    net.config.id2label = dict(NAMES)
    assert net.segment(PIXELS).classes == (*NAMES.values(),)
    assert reloaded(net, tmp_path).config.label2id == {"concrete": 0, "crack": 1, "rust": 2}
    assert mh.segment(IMAGE, model=tmp_path, progress=False).names == NAMES


@pytest.mark.parametrize("edit", [{"id2label": {0: "x", 1: "y"}}, {"label2id": {"x": 0, "y": 1, "z": 2}}])
def test_segmenter_refuses_names_that_cannot_apply(edit, checkpoints, tmp_path):
    net = AutoSegmenter.from_pretrained(checkpoints["shared"])
    net.config.update(edit)
    with pytest.raises(ValueError, match="id2label"):
        net.save_pretrained(tmp_path)
    assert not [*tmp_path.iterdir()]


def test_names_of_own_layer_keep_the_head(checkpoints, tmp_path):
    net = AutoModel.from_pretrained(checkpoints["shared"])
    net.config.id2label = {0: "wave", 1: "jump"}
    net.save_pretrained(tmp_path)
    assert AutoModel.from_pretrained(tmp_path).config.id2label == {0: "wave", 1: "jump"}
    segmenter = AutoSegmenter.from_pretrained(tmp_path)
    assert segmenter.config.id2label == {0: "a", 1: "b", 2: "c"}
    assert_close(segmenter(PIXELS).logits, net.segment(PIXELS).logits)


def test_assigned_names_rename_the_default_groups():
    net = AutoModel.from_pretrained("midway_dinov2_v3")
    net.config.id2label = {label: f"group {label}" for label in range(27)}
    assert net.segment(torch.randn(1, 3, 28, 28)).classes[26] == "group 26"


def test_configuration_keeps_its_names(tmp_path):
    AutoConfig.from_pretrained("midway_dinov2_v3", id2label=NAMES).save_pretrained(tmp_path)
    assert AutoConfig.from_pretrained(tmp_path).id2label == NAMES


# The processor


def test_reduced_labels():
    processor = MidwayImageProcessor(multiple=1)
    processor.do_reduce_labels = True
    labels = processor(IMAGE[:1, :4], segmentation_maps=np.array([[0, 1, 2, 255]]))["labels"]
    assert labels.tolist() == [[[255, 0, 1, 255]]]


@pytest.mark.parametrize(
    ("size", "shape"), [({"height": 32, "width": 64}, (32, 64)), ({"shortest_edge": 80}, (80, 112))]
)
def test_sizes_of_transformers(size, shape):
    assert MidwayImageProcessor.from_pretrained("midway_pico", size=size)(IMAGE)["pixel_values"].shape[2:] == shape


@pytest.mark.parametrize(("name", "value"), [("do_normalize", False), ("fit", "contain"), ("image_std", [0] * 3)])
def test_refused_setting_changes_nothing(name, value):
    processor = MidwayImageProcessor()
    with pytest.raises((TypeError, ValueError), match=name):
        setattr(processor, name, value)
    assert processor.to_dict() == MidwayImageProcessor().to_dict()


def test_processor_and_config_take_an_encoder():
    assert MidwayImageProcessor.from_pretrained("dinov2_small").multiple == 14
    assert MidwayConfig.from_pretrained("timm:test_vit@untrained").depth == 6


@pytest.mark.parametrize(
    "settings",
    [{"fit": "contain", "size": 112}, {"fit": "shortest", "size": 80}, {"size": {"height": 64, "width": 32}}],
)
def test_segment_runs_at_the_processors_size(settings, checkpoints, tmp_path):
    net = AutoSegmenter.from_pretrained(checkpoints["shared"])
    processor = net.image_processor = MidwayImageProcessor(**settings)
    loaded, sizes = reloaded(net, tmp_path), []
    loaded.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0].shape[2:]))
    mh.segment(IMAGE, model=loaded, progress=False)
    mh.segment(IMAGE, model=loaded, size="original", progress=False)
    assert sizes == [processor.resized(IMAGE.shape[:2]), (48, 64)]


def test_padding_processor_sets_no_size(checkpoints):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"])
    net.image_processor = MidwayImageProcessor(fit="pad", size=32)
    assert segmentation_sizes(net, (40, 56), None)[1] == (40, 56)


def test_saved_head_keeps_the_size(checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"])
    net.image_processor = MidwayImageProcessor(fit="contain", size=96)
    net.save_head("segmentation", tmp_path)
    other = MidwayNetwork.from_pretrained(checkpoints["shared"], heads=[tmp_path])
    assert other.segmentation_head.config.scale == (96, 96)


@pytest.mark.parametrize("save", [lambda net, to: net.save_head("segmentation", to), MidwayNetwork.save_pretrained])
def test_attached_head_brings_its_size(save, checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"])
    net.image_processor = MidwayImageProcessor(fit="shortest", size=80)
    save(net, tmp_path)
    net.image_processor = MidwayImageProcessor(fit="shortest", size=16)
    assert segmentation_sizes(net.attach_head(tmp_path), (40, 56), None)[1] == (80, 112)


def test_subclass_of_the_processor_has_own_attributes():
    processor = type("Flipping", (MidwayImageProcessor,), {})()
    processor.flip = True
    assert processor.to_dict()["flip"]


# Heads and a finetuned encoder


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.parametrize("kind", ["ema", "shared", "published"])
def test_head_that_was_left_behind_is_refused(kind, checkpoints, tmp_path):
    net = encoder_step(step(MidwayNetwork.from_pretrained(checkpoints[kind])).unfreeze_encoder(1))
    loaded = reloaded(reloaded(net, tmp_path / "first"), tmp_path / "second")
    for use in (
        lambda: mh.segment(IMAGE, model=loaded, progress=False),
        lambda: loaded.attach_head(tmp_path / "first"),
        lambda: net.save_head("segmentation", tmp_path / "head"),
        lambda: loaded.with_shared_encoder().segment(PIXELS),
        lambda: MidwayNetwork.from_pretrained(tmp_path / "first", config=loaded.config).segment(PIXELS),
    ):
        with pytest.raises(IncompatibleHeadError, match="segmentation"):
            use()

    assert "unusable" in run_cli("info", str(tmp_path / "second")).output
    assert loaded.encode(PIXELS).last.isfinite().all()
    assert reloaded(step(loaded), tmp_path / "third").segment(PIXELS).classes == HEAD["classes"]


@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.matrix
@pytest.mark.parametrize("way", ["unfreeze_encoder", "requires_grad_", "one block", "attention", "matrices"])
@pytest.mark.parametrize("kind", ["ema", "shared", "published"])
def test_head_stays_refused_after_freezing_again(kind, way, checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints[kind]).requires_grad_(False)
    if way == "one block":
        net.encoder().blocks[-1].requires_grad_(True)
    elif way == "attention":
        net.encoder().blocks[-1].attn.requires_grad_(True)
    elif way == "matrices":
        for parameter in net.unfreeze_encoder().parameters():
            parameter.requires_grad_(parameter.ndim == 2)
    else:
        getattr(net, way)()
    loaded = reloaded(encoder_step(net).requires_grad_(False), tmp_path)
    with pytest.raises(IncompatibleHeadError, match="segmentation"):
        loaded.segment(PIXELS)


@pytest.mark.parametrize("kind", ["ema", "shared", "published"])
def test_frozen_head_in_a_loss_is_not_refused(kind, checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints[kind]).requires_grad_(True)
    net.segmentation_head.requires_grad_(False)
    before = net.segment(PIXELS).logits
    after = step(net).requires_grad_(False).segment(PIXELS).logits
    assert not torch.allclose(after, before)
    assert_close(reloaded(net, tmp_path).segment(PIXELS).logits, after)


@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.parametrize("case", ["untouched encoder", "frozen head in the loss", "merged adapter"])
def test_head_that_still_fits_runs(case, checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"])
    if case == "merged adapter":
        net = get_peft_model(net, LoraConfig(r=2, target_modules=["qkv"], init_lora_weights=False)).merge_and_unload()
    else:
        net.unfreeze_encoder().segmentation_head.requires_grad_(False)
    if case == "frozen head in the loss":
        step(net)
    assert_close(reloaded(net, tmp_path).segment(PIXELS).logits, net.segment(PIXELS).logits)


def test_rounding_twice_leaves_no_head_behind(checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"]).requires_grad_(False).half().bfloat16()
    assert reloaded(net, tmp_path).segment(PIXELS).classes == HEAD["classes"]


@pytest.mark.parametrize("kind", ["ema", "shared"])
def test_linear_probe_leaves_no_head_behind(kind, checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints[kind]).requires_grad_(False)
    net.encoder().reset_classifier(2)
    assert_close(reloaded(encoder_step(net), tmp_path).segment(PIXELS).logits, net.segment(PIXELS).logits)


def test_unfreezing_warns_only_of_trained_heads(checkpoints):
    net = MidwayNetwork.from_pretrained(checkpoints["shared"], num_labels=2)
    with warnings.catch_warnings(action="error"):
        net.unfreeze_encoder(1)
    with pytest.warns(UserWarning, match="segmentation"):
        step(net).unfreeze_encoder(2)


@pytest.mark.filterwarnings("ignore:Training the encoder")
@pytest.mark.parametrize("kind", ["ema", "shared", "published"])
def test_segmenter_tells_ddp_its_unused_weights(kind, checkpoints):
    net = AutoSegmenter.from_pretrained(checkpoints[kind], num_labels=2, heads=["all_pairs_flow_head_v3"])
    for _ in ("as loaded", "unfrozen"):
        net.train()(PIXELS, labels=LABELS).loss.backward()
        trainable = {name: each for name, each in net.named_parameters() if each.requires_grad}
        ignored = trainable.keys() & net._ddp_params_and_buffers_to_ignore
        assert {name for name, each in trainable.items() if each.grad is None} == ignored
        assert any(name.startswith("flow_head.") for name in ignored)  # as in the optimizers of stored runs
        net.unfreeze_encoder(1)


@pytest.mark.parametrize(("last", "count"), [(255 * LABELS, 1), (LABELS, 0)])
def test_white_masks_warn_once(last, count, checkpoints):
    net = AutoSegmenter.from_pretrained(checkpoints["shared"]).train()
    with warnings.catch_warnings(record=True, action="always") as caught:
        for labels in [255 * LABELS] * (CHECKED_BATCHES - 1) + [last] + [255 * LABELS] * CHECKED_BATCHES:
            net(PIXELS, labels=labels)
    assert ["255" in str(each.message) for each in caught] == [True] * count


# Adapters


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("name", ["midway_pico", "midway_dinov2_v3"])
@pytest.mark.parametrize("way", ["get_peft_model", "add_adapter"])
def test_adapter_folder_loads(name, way, tmp_path, monkeypatch):
    net = AutoModel.from_pretrained(name)
    config = LoraConfig(r=2, target_modules=["qkv"], init_lora_weights=False)
    model = get_peft_model(net, config) if way == "get_peft_model" else net.add_adapter(config) or net
    with monkeypatch.context() as offline:  # PEFT looks for the base on the Hub
        offline.setenv("HF_HUB_OFFLINE", "1")
        model.eval().save_pretrained(tmp_path)

    assert json.loads((tmp_path / "adapter_config.json").read_text(encoding="utf-8"))["base_model_name_or_path"] == name
    images = torch.randn(1, 3, 56, 56)
    for loader in (AutoModel, MidwayNetwork):
        assert_close(loader.from_pretrained(tmp_path).encode(images).last, net.encode(images).last)


def test_adapter_with_own_classes_and_processor(checkpoints, tmp_path):
    net = AutoSegmenter.from_pretrained(checkpoints["shared"], num_labels=2)
    model = get_peft_model(net, LoraConfig(r=2, target_modules=["qkv"], modules_to_save=["segmentation_head"]))
    model.save_pretrained(tmp_path)
    MidwayImageProcessor(fit="contain", size=48).save_pretrained(tmp_path)

    assert AutoSegmenter.from_pretrained(tmp_path, num_labels=2).image_processor.scale == (48, 48)


def saved_adapter(net, layer, folder):
    with_lora(net, "adapter", layer).eval().save_pretrained(folder, save_embedding_layers=False)
    return str(folder)


@pytest.fixture
def classifier(checkpoints, tmp_path):
    """The folder of a video classifier for 3 frames of 32 pixels."""
    net = AutoClassifier.from_pretrained(checkpoints["shared"], id2label=NAMES, num_frames=3)
    net.remove_head("segmentation")
    step(net, lambda net: net(CLIPS).logits).save_pretrained(tmp_path / "classifier")
    return str(tmp_path / "classifier")


@pytest.mark.parametrize("loader", [AutoModel, AutoSegmenter])
def test_adapter_on_own_segmenter_loads(loader, checkpoints, tmp_path):
    net = loader.from_pretrained(checkpoints["shared"])
    saver = with_lora(net, "adapter", "segmentation_head")
    expected = mh.segment(IMAGE, model=step(net), confidence=True, progress=False)
    saver.save_pretrained(tmp_path, save_embedding_layers=False)
    result = mh.segment(IMAGE, model=tmp_path, confidence=True, progress=False)
    assert result.names == dict(enumerate(HEAD["classes"]))
    assert_close(result.confidence, expected.confidence)


@pytest.mark.parametrize("edit", ["rename", "rename one", "reorder", "new head"])
def test_adapter_with_changed_names_asks_for_them(edit, checkpoints, tmp_path):
    options = {"id2label": dict(enumerate("cba"))} if edit == "reorder" else {}
    net = AutoSegmenter.from_pretrained(checkpoints["shared"], **options)
    if edit == "new head":
        net.set_head(build_head("segmentation", {**HEAD, "classes": ("x", "y", "z")}, net.config.feature_info))
    elif edit != "reorder":
        EDITS[edit](net)
    with pytest.raises(ValueError, match="id2label"):
        AutoSegmenter.from_pretrained(saved_adapter(net, "segmentation_head", tmp_path))


@pytest.mark.whole
@pytest.mark.parametrize("layers", [["classifier"], None])
def test_adapter_on_own_classifier_loads(layers, classifier, tmp_path):
    net = AutoClassifier.from_pretrained(classifier)
    saver = get_peft_model(net, LoraConfig(r=2, target_modules=["qkv"], modules_to_save=layers))
    step(net, lambda net: net(CLIPS).logits - 1)
    saver.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)

    loaded = pipeline("video-classification", model=str(tmp_path / "adapter"), device="cpu")
    assert loaded.model.config.id2label == NAMES
    assert (loaded.video_processor.size, loaded.model.config.num_frames) == (32, 3)
    assert_close(loaded.model(CLIPS).logits, net(CLIPS).logits)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("options", "shape", "missing"),
    [
        ({"id2label": dict(enumerate("xyz"))}, (3, 3, 32, 32), "id2label"),
        ({"num_frames": 4}, (4, 3, 32, 32), "video_processor"),
        ({}, (4, 3, 32, 32), "video_processor"),
        ({}, (3, 3, 48, 48), "video_processor"),
    ],
)
def test_adapter_on_changed_classifier_is_refused(options, shape, missing, classifier, tmp_path):
    net = AutoClassifier.from_pretrained(classifier, **options)
    net.train()(torch.randn(1, *shape))
    with pytest.raises(ValueError, match=missing):
        AutoClassifier.from_pretrained(saved_adapter(net, "classifier", tmp_path / "adapter"))


@pytest.mark.parametrize("encoding", ["latin-1", "utf-8", "utf-16"])
def test_adapter_keeps_a_foreign_readme(encoding, checkpoints, tmp_path):
    readme, text = tmp_path / "README.md", "# Café\r\nMine\r\n".encode(encoding)
    readme.write_bytes(text)
    net = AutoSegmenter.from_pretrained(checkpoints["shared"])
    with_lora(net, "add_adapter", "segmentation_head").save_pretrained(tmp_path)
    assert readme.read_bytes() == text

    net.image_processor.size = {"height": 32, "width": 64}
    with pytest.raises(ValueError, match="README") if encoding == "utf-16" else nullcontext():
        net.save_pretrained(tmp_path)
    assert readme.read_bytes().endswith(text)
    assert (b"midway-own-processor" in readme.read_bytes().split()) == (encoding != "utf-16")


@pytest.mark.whole
def test_adapter_for_other_classes_asks_for_them(tmp_path):
    net = AutoSegmenter.from_pretrained("midway_dinov2_v3", num_labels=2)
    config = LoraConfig(r=2, target_modules=["qkv"], modules_to_save=["segmentation_head"])
    get_peft_model(net, config).save_pretrained(tmp_path, save_embedding_layers=False)
    with pytest.raises(ValueError, match="id2label"):
        AutoSegmenter.from_pretrained(tmp_path)


@pytest.mark.whole
@pytest.mark.parametrize("loader", [AutoModel, MidwayNetwork])
def test_adapter_beside_its_base(loader, tmp_path):
    net = MidwayNetwork.from_pretrained("midway_pico")
    net.save_pretrained(tmp_path)
    config = LoraConfig(r=2, target_modules=["qkv"], init_lora_weights=False)
    get_peft_model(net, config).save_pretrained(tmp_path, save_embedding_layers=False)
    assert_close(loader.from_pretrained(tmp_path).encode(PIXELS).last, net.encode(PIXELS).last)


def test_adapter_with_the_keys_of_files(checkpoints, tmp_path):
    net = MidwayNetwork.from_pretrained(checkpoints["published"])
    config = LoraConfig(r=2, target_modules=["qkv"], init_lora_weights=False)
    get_peft_model(net, config).save_pretrained(tmp_path, save_embedding_layers=False)
    file = tmp_path / "adapter_model.safetensors"
    weights = load(file.read_bytes())

    save_file({key.replace("student.", "student.external."): each for key, each in weights.items()}, file)
    assert_close(MidwayNetwork.from_pretrained(tmp_path).encode(PIXELS).last, net.encode(PIXELS).last)
    save_file({key.replace("student.", "other."): each for key, each in weights.items()}, file)
    with pytest.raises(ValueError, match="lora_A"):
        MidwayNetwork.from_pretrained(tmp_path)
