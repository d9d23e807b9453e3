"""Flow and segmentation tasks: initial weights, freezing, losses, optimization and recipes."""

import functools
import math
import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from network_copies import copy_network
from task_recipes import load_task_config
from tiny_networks import make_projected_net
from tiny_networks import make_tiny_net as make_net

from midway_hub import MidwayNetwork
from midway_hub.media.labels import IGNORE
from midway_hub.models.heads.dpt import FlowHeadConfig
from midway_hub.models.heads.pyramid import PyramidHeadConfig
from midway_hub.models.running.flow import predict_flow
from midway_hub.models.running.segmentation import predict_classes
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods.losses import prediction_loss
from midway_hub.training.methods.optimization import (
    MATRICES,
    VECTORS,
    OptimizationSettings,
    layer_groups,
    layer_of,
)
from midway_hub.training.migrations import regroup_state
from midway_hub.training.recipes import list_recipes
from midway_hub.training.recipes.configuration import ConfigError
from midway_hub.training.runs.finetuning import FlowFinetuning
from midway_hub.training.tasks.base import StartSettings, starting_network
from midway_hub.training.tasks.config import make_task_plan
from midway_hub.training.tasks.flow import FlowSettings, FlowTask
from midway_hub.training.tasks.segmentation import SegmentationSettings, SegmentationTask, head_config

FLOW_HEAD = FlowHeadConfig(layer_dims=(8, 8, 8, 8), feature_dim=8, last_dim=8, tile=(32, 32))
CLASSES, PALETTE = ("sky", "road", "car"), ((0, 0, 255), (90, 90, 90), (255, 0, 0))
LINE = RunLength(steps=100, steps_per_epoch=10, batch_size=2, visits_per_step=2)
BATCH = {
    "source": torch.randn(2, 3, 32, 48),
    "target": torch.randn(2, 3, 32, 48),
    "flow": torch.randn(2, 2, 32, 48),
    "valid": torch.rand(2, 32, 48) < 0.7,
}
PICTURES = {"image": torch.randn(2, 3, 32, 48), "labels": torch.randint(0, 3, (2, 32, 48), dtype=torch.uint8)}


def make_tiny_net(**changes):
    """Build a tiny network of two levels, which is soon saved and loaded."""
    return make_net(**{"depth": 3, "levels": (1, 0), "predictor_depth": 1, **changes})


def saved(tmp_path, **changes):
    make_tiny_net(**changes).save_pretrained(tmp_path / "net")
    return str(tmp_path / "net")


@functools.cache
def _default_flow_network():
    with tempfile.TemporaryDirectory() as folder:
        return starting_network(StartSettings(weights=saved(Path(folder))), FLOW_HEAD, which="flow_head", seed=0)


def flow_network(tmp_path, *, net=None, **start):
    if net is None and not start:
        return copy_network(_default_flow_network())
    settings = StartSettings(weights=net or saved(tmp_path), **start)
    return starting_network(settings, FLOW_HEAD, which="flow_head", seed=0)


def segmentation_settings(**head):
    return SegmentationSettings(head={"layers": (-1,), **head})


def segmentation_task(tmp_path, *, freeze=True, **head):
    settings = segmentation_settings(**head)
    start = StartSettings(weights=saved(tmp_path), freeze=freeze)
    head = head_config(settings, CLASSES, PALETTE)
    network = starting_network(start, head, which="segmentation_head", seed=0)
    return SegmentationTask(network, settings, LINE, freeze=freeze)


def take_steps(task, batch, steps=3):
    optimizer = task.make_optimizer()
    task.network.train()
    for step in range(50, 50 + steps):
        task.schedule(optimizer, step)
        sum(task.network(batch).losses.values()).backward()
        optimizer.step()
        optimizer.zero_grad()
    return task


# -- what it starts from


@pytest.mark.whole
@pytest.mark.parametrize("kept", ["teacher", "student"])
def test_flow_network_keeps_one_encoder(tmp_path, kept):
    net = make_tiny_net()
    torch.nn.init.normal_(net.teacher.pos_embed)
    net.save_pretrained(tmp_path / "net")
    network = flow_network(tmp_path, net=str(tmp_path / "net"), **({} if kept == "teacher" else {"encoder": kept}))
    assert network.config.target_network == "shared"
    assert torch.equal(network.student.pos_embed, getattr(net, kept).pos_embed)


def test_pretrained_dynamics_are_kept(tmp_path):
    net = make_tiny_net()
    torch.nn.init.normal_(net.dynamics.motion_tokens)
    net.save_pretrained(tmp_path / "net")
    kept = flow_network(tmp_path, net=str(tmp_path / "net"))
    assert torch.equal(kept.dynamics.motion_tokens, net.dynamics.motion_tokens)


def test_reinitialised_dynamics_keep_the_encoder(tmp_path):
    net = make_tiny_net()
    for parameter in net.dynamics.parameters():
        torch.nn.init.constant_(parameter, 7.0)
    net.save_pretrained(tmp_path / "net")
    network = flow_network(tmp_path, net=str(tmp_path / "net"), dynamics="reinitialised")
    assert not any((parameter == 7).any() for parameter in network.dynamics.parameters())
    kept = net.teacher.state_dict()
    assert all(torch.equal(value, kept[name]) for name, value in network.student.state_dict().items())


def test_matching_head_is_loaded(tmp_path):
    first = flow_network(tmp_path)
    first.save_pretrained(tmp_path / "again")
    again = flow_network(tmp_path, net=str(tmp_path / "again"))
    assert all(torch.equal(a, b) for a, b in zip(first.parameters(), again.parameters(), strict=True))


def head_tensors(network, which="flow_head"):
    return {name: value for name, value in network.state_dict().items() if name.startswith(f"{which}.")}


@pytest.mark.whole
@pytest.mark.parametrize("changes", [{"tile": (48, 64)}, {"tiled": True}, {"scale_bounds": (0.5, 3.0)}])
def test_flow_head_loads_despite_tile_or_bounds(tmp_path, changes, caplog):
    first = flow_network(tmp_path)
    first.save_pretrained(tmp_path / "again")
    caplog.set_level("INFO", logger="midway_hub")
    start, wanted = StartSettings(weights=str(tmp_path / "again")), replace(FLOW_HEAD, **changes)
    again = starting_network(start, wanted, which="flow_head", seed=1)
    kept = head_tensors(again)
    assert all(torch.equal(kept[name], value) for name, value in head_tensors(first).items())
    assert again.config.flow_head == wanted.to_dict()
    assert f"flow head: all {len(kept)} tensors loaded from the checkpoint" in caplog.text


def test_wider_flow_head_loads_partially(tmp_path, caplog):
    first = flow_network(tmp_path)
    first.save_pretrained(tmp_path / "again")
    caplog.set_level("INFO", logger="midway_hub")
    caplog.clear()
    start, wanted = StartSettings(weights=str(tmp_path / "again")), replace(FLOW_HEAD, last_dim=16)
    again = head_tensors(starting_network(start, wanted, which="flow_head", seed=1))
    before = head_tensors(first)
    fits = {name for name, value in before.items() if value.shape == again[name].shape}
    assert fits
    assert fits != set(before)
    assert all(torch.equal(again[name], before[name]) for name in fits)
    (line,) = (message for message in caplog.messages if message.startswith("flow head"))
    assert f"{len(fits)} tensors loaded from the checkpoint, {len(before) - len(fits)} start from scratch: " in line
    assert "the checkpoint's is 8" in line


OTHER_HEAD = replace(FLOW_HEAD, layer_dims=(4, 4, 4, 4), feature_dim=4, scale_bounds=(0.5, 3.0), tiled=True)


@pytest.mark.whole
@pytest.mark.parametrize(
    "named", [(), ("tiled",), ("layer_dims",), ("feature_dim", "last_dim"), ("scale_bounds", "tiled")]
)
def test_unset_head_keys_come_from_checkpoint(tmp_path, named):
    flow_network(tmp_path).save_pretrained(tmp_path / "again")
    start, wanted = StartSettings(weights=str(tmp_path / "again")), replace(OTHER_HEAD, tile=(48, 64))
    head = starting_network(start, wanted, which="flow_head", seed=1, named=named).flow_head.config
    for name in ("layer_dims", "feature_dim", "last_dim", "scale_bounds", "tiled"):
        assert getattr(head, name) == getattr(wanted if name in named else FLOW_HEAD, name)
    assert head.tile == (48, 64)  # the crop is the run's, whatever the checkpoint's


def test_new_head_uses_the_given_config(tmp_path):
    start = StartSettings(weights=saved(tmp_path))
    assert starting_network(start, OTHER_HEAD, which="flow_head", seed=1, named=()).flow_head.config == OTHER_HEAD


@pytest.mark.whole
@pytest.mark.parametrize(("named", "slide"), [((), (32, 16)), (("slide",), None), (("layers",), (32, 16))])
def test_segmentation_head_inherits_sliding_windows(tmp_path, named, slide):
    segmentation_start(saved(tmp_path), slide=(32, 16)).save_pretrained(tmp_path / "again")
    head = head_config(segmentation_settings(), CLASSES, PALETTE)
    start = StartSettings(weights=str(tmp_path / "again"), freeze=True)
    again = starting_network(start, head, which="segmentation_head", seed=1, named=named)
    assert again.segmentation_head.config.slide == slide


def segmentation_start(weights, classes=CLASSES, *, freeze=True, dynamics="pretrained", **head):
    start = StartSettings(weights=str(weights), freeze=freeze, dynamics=dynamics)
    palette = tuple((n, n, n) for n in range(len(classes)))
    return starting_network(
        start, head_config(segmentation_settings(**head), classes, palette), which="segmentation_head", seed=1
    )


UPERNET = {"name": "upernet", "layers": (0, 1, 1, 2), "channels": 16, "pool_scales": (1, 2)}


@pytest.mark.whole
@pytest.mark.parametrize(
    ("classes", "head", "fresh"),
    [
        (CLASSES, {"slide": (32, 16), "dropout": 0.5}, ()),
        (("sky", "road", "lorry"), {}, ("decoder.classifier.weight", "decoder.classifier.bias")),
        (("sky", "road"), {}, ("decoder.classifier.weight", "decoder.classifier.bias")),
        (CLASSES, {"neck": "none"}, ()),
    ],
)
def test_new_classes_reset_only_the_classifier(tmp_path, classes, head, fresh):
    first = segmentation_start(saved(tmp_path), **UPERNET)
    for value in head_tensors(first, "segmentation_head").values():
        if value.is_floating_point():
            torch.nn.init.normal_(value)
    first.save_pretrained(tmp_path / "again")
    again = segmentation_start(tmp_path / "again", classes, **(UPERNET | head))
    before, after = (head_tensors(network, "segmentation_head") for network in (first, again))
    anew = {f"segmentation_head.{name}" for name in fresh}
    for name, value in after.items():
        assert torch.equal(value, before[name]) is (name not in anew), name


@pytest.mark.whole
@pytest.mark.parametrize(("features", "layers"), [("encoder", (1,)), ("backward", (-1,))])
def test_new_dynamics_reset_dependent_heads(tmp_path, features, layers):
    first = segmentation_start(saved(tmp_path), features=features, layers=layers)
    first.save_pretrained(tmp_path / "again")
    again = segmentation_start(tmp_path / "again", dynamics="reinitialised", features=features, layers=layers)
    name = "segmentation_head.decoder.classifier.weight"
    assert torch.equal(first.state_dict()[name], again.state_dict()[name]) is (features == "encoder")


@pytest.mark.whole
def test_flow_without_dynamics_needs_reinitialised(tmp_path):
    make_tiny_net(dynamics=False).save_pretrained(tmp_path / "dino")
    with pytest.raises(ValueError, match=r"has no dynamics.*start\.dynamics=reinitialised"):
        flow_network(tmp_path, net=str(tmp_path / "dino"))
    network = flow_network(tmp_path, net=str(tmp_path / "dino"), dynamics="reinitialised")
    assert predict_flow(network, BATCH["source"], BATCH["target"]).shape == (2, 3, 32, 48)


def test_dry_run_reports_loaded_weights(tmp_path):
    first = flow_network(tmp_path)
    first.save_pretrained(tmp_path / "again")
    head = "{layer_dims: [8, 8, 8, 8], feature_dim: 8, last_dim: 16}"
    told = {}
    for weights in (tmp_path / "again", "nobody/has_this"):
        overrides = [f"start.weights={weights}", f"task.head={head}", "data.workers=0"]
        config = load_task_config("flow", "flow_synthetic_small", overrides)
        told[weights] = {derived.name: derived.value for derived in FlowFinetuning.forecast(config).derived}
    rows = told[tmp_path / "again"]
    assert rows["weights of the encoder"].startswith("all ")
    assert rows["weights of the dynamics"].startswith("all ")
    assert " start from scratch: flow_head." in rows["weights of the flow head"]
    assert told["nobody/has_this"]["kept of the checkpoint"] == "known after the download"


@pytest.mark.whole
@pytest.mark.parametrize("freeze", [True, False])
def test_other_head_is_kept_when_frozen(tmp_path, caplog, freeze):
    flow_network(tmp_path).save_pretrained(tmp_path / "flow")
    start = StartSettings(weights=str(tmp_path / "flow"), freeze=freeze)
    head = head_config(segmentation_settings(), CLASSES, PALETTE)
    assert starting_network(start, head, which="segmentation_head", seed=0).has_flow_head == freeze
    assert ("dropping the checkpoint's flow_head" in caplog.text) != freeze


@pytest.mark.whole
@pytest.mark.parametrize(
    ("flow", "start", "features", "kept"),
    [
        (FLOW_HEAD, {"freeze_encoder": True}, "encoder", True),
        (FLOW_HEAD, {"freeze_encoder": True}, "backward", False),
        (FLOW_HEAD, {}, "encoder", False),
        (PyramidHeadConfig(), {}, "backward", True),
    ],
)
def test_other_head_dropped_if_features_change(tmp_path, flow, start, features, kept):
    other = head_config(segmentation_settings(features=features, batch_norm=True), CLASSES, PALETTE)
    start = StartSettings(weights=saved(tmp_path, segmentation_head=other), **start)
    network = starting_network(start, flow, which="flow_head", seed=0)
    assert network.has_segmentation_head == kept
    if kept:
        before = network.eval().segment(PICTURES["image"]).logits
        trained = take_steps(FlowTask(network, FlowSettings(), LINE), BATCH).export()
        assert torch.equal(trained.segment(PICTURES["image"]).logits, before)
        assert trained.config.id2label == dict(enumerate(CLASSES))


def test_untrained_network_depends_only_on_seed():
    model = {"image_size": 32, "embed_dim": 32, "depth": 3, "num_heads": 2, "levels": [1], "motion_dim": 16,
             "midway_heads": 2, "backward_heads": 2, "predictor_heads": 2}  # fmt: skip
    make = [starting_network(StartSettings(model=model), FLOW_HEAD, which="flow_head", seed=s) for s in (1, 1, 2)]
    weights = [network.flow_head.state_dict() for network in make]
    name = next(key for key in weights[0] if key.endswith("weight"))
    assert torch.equal(weights[0][name], weights[1][name])
    assert not torch.equal(weights[0][name], weights[2][name])


# -- frozen readout


def test_frozen_backbone_is_unchanged(tmp_path):
    task = segmentation_task(tmp_path)
    before = {k: v.clone() for k, v in task.network.model.state_dict().items() if "segmentation_head" not in k}
    head = {k: v.clone() for k, v in task.network.model.segmentation_head.state_dict().items()}
    after = take_steps(task, PICTURES).network.model.state_dict()
    assert all(torch.equal(after[name], value) for name, value in before.items())
    assert not all(torch.equal(after[f"segmentation_head.{name}"], value) for name, value in head.items())


def test_frozen_backbone_stays_in_eval_mode(tmp_path):
    network = segmentation_task(tmp_path).network.train()
    assert not network.model.student.training
    assert not any(module.training for module in network.model.dynamics.modules())
    assert all(module.training for module in network.model.segmentation_head.modules())
    assert not network.eval().model.segmentation_head.training


def test_finetuning_trains_encoder_dynamics_and_head(tmp_path):
    task = FlowTask(flow_network(tmp_path), FlowSettings(), LINE)
    before = {name: value.clone() for name, value in task.network.model.named_parameters()}
    after = dict(take_steps(task, BATCH).network.model.named_parameters())
    for part in ("student.", "dynamics.", "flow_head."):
        assert any(not torch.equal(after[n], v) for n, v in before.items() if n.startswith(part)), part


def test_unused_parameters_are_frozen(tmp_path):
    flow = FlowTask(flow_network(tmp_path), FlowSettings(), LINE)
    pictures = segmentation_task(tmp_path, freeze=False)
    for task, batch in ((flow, BATCH), (pictures, PICTURES)):
        sum(task.network.train()(batch).losses.values()).backward()
        for name, parameter in task.network.named_parameters():
            assert parameter.requires_grad == (parameter.grad is not None), name
    trained = {name.split(".")[1] for name, p in pictures.network.named_parameters() if p.requires_grad}
    assert trained == {"student", "segmentation_head"}


# -- loss


def test_invalid_flow_does_not_change_loss(tmp_path):
    task = FlowTask(flow_network(tmp_path), FlowSettings(), LINE)
    task.network.eval()
    garbage = torch.where(BATCH["valid"][:, None], BATCH["flow"], torch.tensor(math.nan))
    clean, dirty = (task.network({**BATCH, "flow": flow}) for flow in (BATCH["flow"], garbage))
    torch.testing.assert_close(clean.losses["flow"], dirty.losses["flow"])
    assert torch.isfinite(dirty.diagnostics["epe"])


def test_cross_entropy_averages_over_all_pixels(tmp_path):
    task = segmentation_task(tmp_path)
    labels = PICTURES["labels"].clone()
    labels[:, :10] = IGNORE
    task.network.eval()
    logits = predict_classes(task.network.model, PICTURES["image"])
    logits = F.interpolate(logits, size=(32, 48), mode="bilinear", align_corners=False).double()
    each = F.cross_entropy(logits, labels.long(), ignore_index=IGNORE, reduction="none")
    found = task.network({**PICTURES, "labels": labels}).losses["segmentation"]
    torch.testing.assert_close(found.double(), each.mean(), atol=1e-5, rtol=1e-5)


@pytest.mark.whole
def test_unlabelled_batch_has_zero_loss(tmp_path):
    for mean_over in ("all", "valid"):
        task = segmentation_task(tmp_path)
        task.network.settings = task.network.settings.model_copy(update={"mean_over": mean_over})
        labels = torch.full((2, 32, 48), IGNORE, dtype=torch.uint8)
        loss = task.network({**PICTURES, "labels": labels}).losses["segmentation"]
        loss.backward()
        assert loss == 0


@pytest.mark.whole
def test_upernet_auxiliary_head_trains_without_export(tmp_path):
    task = segmentation_task(tmp_path, name="upernet", layers=(0, 1, 1, 2), channels=16, pool_scales=(1, 2))
    losses = task.network(PICTURES).losses
    assert set(losses) == {"segmentation", "auxiliary"}
    assert losses["auxiliary"].item() == pytest.approx(0.4 * math.log(3), rel=0.5)
    assert not any("auxiliary" in name for name in task.export().state_dict())
    assert any("auxiliary" in name for name, _ in task.network.named_parameters())


# -- optimization


def test_layer_indices_match_mmsegmentation():
    names = {
        "student.pos_embed": 0,
        "student.patch_embed.proj.weight": 0,
        "student.cls_token": 0,
        "student.blocks.0.attn.qkv.weight": 1,
        "student.blocks.11.mlp.fc1.bias": 12,
        "student.norm.weight": 13,
        "dynamics.motion_tokens": 13,
        "segmentation_head.decoder.weight": 13,
    }
    assert {name: layer_of(name, 13) for name in names} == names


def test_layer_decay_scales_learning_rates(tmp_path):
    network = flow_network(tmp_path)
    groups = layer_groups(network, None, OptimizationSettings(layer_decay=0.5))
    scales = {group["name"]: group["scale"] for group in groups}
    assert scales["layer_0_matrices"] == 0.5 ** (network.config.depth + 1)
    assert scales[f"layer_{network.config.depth + 1}_matrices"] == 1


def test_one_dimensional_parameters_do_not_decay(tmp_path):
    for group in layer_groups(flow_network(tmp_path), None, OptimizationSettings(weight_decay=0.1)):
        decays = [parameter.ndim >= 2 for parameter in group["params"]]
        assert set(decays) == {group["weight_decay"] > 0}


def test_each_parameter_is_in_one_group(tmp_path):
    task = segmentation_task(
        tmp_path, freeze=False, name="upernet", layers=(0, 1, 1, 2), channels=16, pool_scales=(1, 2)
    )
    grouped = [id(p) for group in task.make_optimizer().param_groups for p in group["params"]]
    assert len(grouped) == len(set(grouped))
    assert set(grouped) == {id(p) for p in task.network.parameters() if p.requires_grad}


@pytest.mark.parametrize(
    ("settings", "rates"),
    [
        ({"lr": 1.0, "min_lr": 0.1}, {0: 0, 5: 0.5, 10: 1, 55: 0.55, 100: 0.1}),  # a cosine after an epoch's rise
        (  # mmsegmentation's straight line starts after the warm-up
            {"lr": 2.0, "schedule": "poly", "warmup_epochs": None, "warmup_steps": 20, "warmup_start": 1e-6},
            {0: 2e-6, 20: 2.0, 60: 2.0 * (1 - (60 - 20) / (100 - 20)), 100: 0},
        ),
        ({"lr": 1.0, "schedule": "poly", "planned": 8, "warmup_epochs": 0}, {100: 7 / 8}),  # it stops on its way
    ],
)
def test_learning_rate_schedules(settings, rates):
    optimization = OptimizationSettings(**settings)
    assert {step: optimization.learning_rate(step, LINE) for step in rates} == pytest.approx(rates)


def test_two_warmup_settings_are_rejected():
    with pytest.raises(ValueError, match="exactly one of warmup_epochs and warmup_steps"):
        OptimizationSettings(warmup_epochs=1, warmup_steps=10)


@pytest.mark.whole
def test_frozen_target_path_gets_no_gradient(tmp_path):
    sides = {}
    for path in ("shared", "frozen"):
        task = FlowTask(flow_network(tmp_path, target_path=path), FlowSettings(), LINE)
        model = task.network.model
        before = {name: value.clone() for name, value in model.state_dict().items()}
        target = BATCH["target"].clone().requires_grad_()
        task.network({**BATCH, "target": target}).losses["flow"].backward()
        task.network.zero_grad()
        take_steps(task, BATCH)
        moved = {name for name, value in model.state_dict().items() if not torch.equal(value, before[name])}
        sides[path] = {name for name in moved if "target_embed" in name or "backward_ema" in name}
        assert any(name.startswith("student.blocks") for name in moved)
        assert (target.grad is not None and bool(target.grad.any())) == (path == "shared")
    assert sides["shared"]
    assert not sides["frozen"]


# -- recipes and configuration


@pytest.mark.parametrize("kind", ["flow", "segmentation"])
def test_every_recipe_is_valid(kind):
    for recipe in list_recipes(kind):
        place = ["data.path=videos"] if recipe == "flow_unsupervised_videos" else []
        assert load_task_config(kind, recipe, place).kind == kind


def test_paper_flow_run_has_900000_steps():
    config = load_task_config("flow", "paper/flow_vits")
    run_length = make_task_plan(config, items=793_052, world_size=1).run_length
    assert (run_length.steps, run_length.steps_per_epoch) == (900_000, 3_750)
    assert config.task.optimization.rising_steps(run_length) == 3_750


def test_paper_flow_recipes_match_authors_decoder():
    names = [name for name in list_recipes("flow") if name.startswith("paper/flow") and "correlation" not in name]
    for config in (load_task_config("flow", name) for name in names if name != "paper/flow_mixture"):
        assert config.data.crop == (224, 224)
        assert config.start.target_path == "frozen"
        assert config.task.head == {"midway_entry": "raw", "tiled": True}


def test_indivisible_batch_is_rejected():
    config = load_task_config("flow", "flow_synthetic_small")
    with pytest.raises(ConfigError, match="multiple of 3"):
        make_task_plan(config, items=100, world_size=3)


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("task.optimization.schedul=poly", r"'task.optimization.schedule'"),
        ("task.head.tile=[32,32]", "data.crop"),
        ("task.head.layer_dims=[1,2]", "layer_dims must be a list of 4"),
        ("start.model.widht=3", "unknown key 'start.model.widht'"),
        ("data.source=files", "parts"),
        ("start.dynamics=new", "pretrained"),
    ],
)
def test_invalid_flow_setting_is_explained(override, message):
    with pytest.raises(ConfigError, match=message):
        load_task_config("flow", "flow_synthetic_small", [override])


def test_missing_dataset_root_names_the_setting():
    config = load_task_config("flow", "paper/flow_vits")
    with pytest.raises(ConfigError, match=r"data\.roots\.sintel=FOLDER"):
        config.data.examples()


def test_head_classes_cannot_be_set():
    with pytest.raises(ConfigError, match="remove classes from the head"):
        load_task_config("segmentation", "segmentation_synthetic_small", ["task.head.classes=[a,b]"])


@pytest.mark.whole
def test_dynamics_loss_detaches_its_target(tmp_path):
    torch.manual_seed(0)
    model = flow_network(tmp_path)
    plain = FlowTask(model, FlowSettings(), LINE).network
    both = FlowTask(model, FlowSettings(dynamics_weight=0.5), LINE).network
    losses = both(BATCH).losses
    levels = [f"dynamics_{level}" for level in model.config.levels]
    assert list(losses) == ["flow", *levels]
    assert losses["flow"].item() == pytest.approx(plain(BATCH).losses["flow"].item())
    motion = model.infer_motion(BATCH["source"], BATCH["target"])
    target = model.dynamics_tokens(BATCH["target"], "teacher")
    expected = [
        0.5 * prediction_loss(predicted, target[level].detach())
        for level, predicted in zip(motion.levels, motion.predicted, strict=True)
    ]
    for level, value in zip(levels, expected, strict=True):
        assert losses[level].item() == pytest.approx(value.item())
    weights = list(model.student.parameters())
    found = torch.autograd.grad(sum(losses[level] for level in levels), weights, allow_unused=True)
    wanted = torch.autograd.grad(sum(expected), weights, allow_unused=True)
    for one, other in zip(found, wanted, strict=True):
        torch.testing.assert_close(one, other)


def test_export_matches_the_trained_network(tmp_path):
    task = FlowTask(flow_network(tmp_path), FlowSettings(), LINE)
    task.network.eval()
    exported = task.export()
    with torch.no_grad():
        expected = predict_flow(task.network.model, BATCH["source"], BATCH["target"])
        found = predict_flow(exported, BATCH["source"], BATCH["target"])
    np.testing.assert_allclose(found, expected, atol=1e-6)


def test_export_copies_a_published_encoder(monkeypatch):
    start = StartSettings(weights="timm:test_vit@untrained", unfreeze_encoder=True)
    settings = SegmentationSettings(head={"name": "linear", "features": "encoder"})
    network = starting_network(start, head_config(settings, CLASSES, PALETTE), which="segmentation_head", seed=0)
    network.student.norm.bias.data += 1
    monkeypatch.delattr("midway_hub.models.encoders.frozen.load_published")

    exported = SegmentationTask(network, settings, LINE).export()
    torch.testing.assert_close(exported.state_dict(), network.state_dict(), rtol=0, atol=0)
    assert not any(parameter.requires_grad for parameter in exported.student.parameters())
    assert network.student.norm.bias.requires_grad
    assert network.student.training


@pytest.mark.parametrize(
    ("override", "trained"),
    [
        ("start.freeze=true", "the head"),
        ("start.freeze_encoder=true", "everything but the encoder"),
        ("start.freeze=false", "everything"),
    ],
)
def test_plan_names_the_trained_parts(override, trained):
    plan = make_task_plan(load_task_config("flow", "flow_synthetic_small", [override]), items=100, world_size=1)
    assert {each.name: each.value for each in plan.derived}["trains"] == trained


@pytest.mark.whole
@pytest.mark.parametrize("local_attention", [False, True])
def test_new_dynamics_keep_the_projection(tmp_path, local_attention):
    pretrained = make_projected_net()
    pretrained.save_pretrained(tmp_path)
    start = StartSettings(weights=str(tmp_path), dynamics="reinitialised", initial={"local_attention": local_attention})
    dynamics = starting_network(start, FLOW_HEAD, which="flow_head", seed=0).dynamics

    torch.testing.assert_close(dynamics.projections.state_dict(), pretrained.dynamics.projections.state_dict())
    assert not torch.equal(dynamics.motion_proj.weight, pretrained.dynamics.motion_proj.weight)
    assert torch.equal(dynamics.motion_proj.weight, torch.eye(16)) == local_attention


def test_layer_decay_of_another_library():
    net = MidwayNetwork.from_pretrained("timm:test_vit@untrained").unfreeze_encoder()
    groups = layer_groups(net, None, OptimizationSettings(layer_decay=0.5))
    scales = {parameter: group["scale"] for group in groups for parameter in group["params"]}
    vit = net.student.module
    parameters = [vit.pos_embed, vit.blocks[0].mlp.fc1.weight, vit.blocks[-1].norm1.bias, vit.norm.weight]
    assert [scales[parameter] for parameter in parameters] == [0.5**7, 0.5**6, 0.5, 1]

    # An earlier release had all of them in the last layer.
    old = torch.optim.AdamW(
        {"name": f"layer_7_{name}", "params": [each for each in net.parameters() if (each.ndim >= 2) == is_matrix]}
        for name, is_matrix in [(MATRICES, True), (VECTORS, False)]
    )
    net.encode(torch.randn(1, 3, 32, 32)).last[:, 0].sum().backward()
    old.step()
    new = torch.optim.AdamW(groups)
    new.load_state_dict(regroup_state(net, new, old.state_dict()))
    for parameter in net.parameters():
        torch.testing.assert_close(new.state[parameter], old.state[parameter])


def test_schedule_follows_step_and_layer():
    optimization = OptimizationSettings(lr=1.0, warmup_epochs=None, warmup_steps=0, layer_decay=0.5)
    task = FlowTask(make_tiny_net(flow_head=FLOW_HEAD), FlowSettings(optimization=optimization), LINE)
    optimizer = task.make_optimizer()
    task.schedule(optimizer, LINE.steps // 2)  # halfway along the cosine
    rates = sorted({group["lr"] for group in optimizer.param_groups}, reverse=True)
    assert rates[:3] == pytest.approx([0.5, 0.25, 0.125], rel=1e-3)
    assert task.network.frame_losses.masks_occlusion
    assert not task.network.frame_losses.is_self_supervised


def test_new_segmentation_head_does_not_inherit_a_size(tmp_path):
    net = make_tiny_net()
    net.image_processor = net.image_processor.with_short_side(24)
    net.save_pretrained(tmp_path)
    head = head_config(SegmentationSettings(), CLASSES, PALETTE)
    start = StartSettings(weights=str(tmp_path))
    assert starting_network(start, head, which="segmentation_head", seed=0).image_processor.scale is None


@pytest.mark.filterwarnings("ignore:Training the encoder")
def test_head_that_was_left_behind_is_dropped(tmp_path):
    head = head_config(SegmentationSettings(), CLASSES, PALETTE)
    net = MidwayNetwork.from_pretrained(saved(tmp_path, segmentation_head=head.to_dict())).unfreeze_encoder(1)
    net.student.norm.bias.data += 1
    net.save_pretrained(tmp_path / "stale")
    assert [*flow_network(tmp_path, net=str(tmp_path / "stale"), freeze=True).heads] == ["flow"]
