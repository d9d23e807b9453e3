"""Pretraining from a checkpoint: which weights are loaded, resuming, and replay of earlier data."""

import shutil
from itertools import pairwise

import pytest
import torch
import torch.nn.functional as F
from authors_checkpoint import build_authors_checkpoint
from safetensors.torch import load_file, save_file
from tiny_networks import make_minimal_net, make_tiny_net
from training_runs import SHALLOW

from midway_hub import MidwayConfig, MidwayNetwork, load_encoder
from midway_hub.hub.weight_files import HEADS
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.storage.conversion.convert import convert_checkpoint
from midway_hub.models.storage.states import without_published_weights
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.methods import all_methods
from midway_hub.training.methods.baselines.backbone import BackboneMethod
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.pretraining import Pretraining, build_parts, make_trainable, pretrain
from midway_hub.training.runs.pretraining_config import load_config, make_plan

QUICK = ("data.workers=0", "data.world.size=[64,64]", "engine.progress=false", "engine.log_every=1")
WORLD = ("data.world.textures.tiles=4", "data.world.textures.tile_size=64", "data.visits_per_step=2")
OWN = {"densecl": ["method.queue=64"]}
PICO = "start.weights=midway_pico"


def smoke(*overrides):
    return load_config("smoke", [*QUICK, *WORLD, "steps=4", "engine.checkpoint_every_steps=2", *overrides])


def small(name, *overrides):
    return load_config(f"small/{name}", [*QUICK, *WORLD, *OWN.get(name, ()), "steps=20", *overrides])


def method_of(config):
    """What a run trains, without its data."""
    return make_trainable(config, make_plan(config, items=1, world_size=1))[0]


def save(method, folder):
    """Write what a method exports, with its heads, as a run does."""
    method.export().save_pretrained(folder)
    heads = {name: value.clone() for name, value in method.heads().items()}
    if heads:
        save_file(heads, folder / HEADS)
    return f"start.weights={folder}"


def told(config):
    return {line.name: str(line.value) for line in Pretraining.forecast(config).derived}


@pytest.mark.matrix(keep=4)
@pytest.mark.whole
@pytest.mark.parametrize("name", sorted(set(all_methods()) - {"projected_dynamics"}))  # see test_cached_videos.py
def test_every_method_continues_from_released_weights(name):
    parts = build_parts(small(name, PICO))
    method, released = parts.method, MidwayNetwork.from_pretrained("midway_pico")
    assert method.readable.config.embed_dim == 64
    frames = torch.randn(1, 3, 64, 64)
    if method.readable.config.positions == "learned":
        torch.testing.assert_close(method.export().encode(frames).last, released.encode(frames).last)
    state, frozen = method.readable.state_dict(), method.readable.config.encoder is not None
    key = "dynamics.motion_proj.weight" if frozen else "student.blocks.1.mlp.fc1.weight"
    torch.testing.assert_close(state[key], released.state_dict()[key])
    names = {module: name for name, module in method.network.named_modules()}
    alike = [(a, s) for a, s in method.follows().items() if "dynamics" not in names[a]]  # the checkpoint has its own
    assert all(torch.equal(*pair) for a, s in alike for pair in zip(a.parameters(), s.parameters(), strict=True))
    assert bool(method.continued.new) is not frozen  # dynamics alone have no heads to start from scratch
    batch = parts.batches.finish(next(iter(parts.batches.iterate(0, 1))), torch.device("cpu"))
    assert all(loss.isfinite() for loss in method.network.train()(batch).losses.values())


@pytest.mark.whole
@pytest.mark.matrix(keep=4)
@pytest.mark.parametrize("name", sorted(all_methods()))
def test_every_method_loads_its_own_heads(name, tmp_path):
    before = method_of(small(name, "seed=1"))
    with torch.no_grad():
        for value in without_published_weights(before.network).values():
            value += 0.01 if value.is_floating_point() else 0
    after = method_of(small(name, save(before, tmp_path / "weights")))
    there, here = before.network.state_dict(), after.network.state_dict()
    anew = getattr(after.network, "of_the_run", ())
    differing = [key for key in here if not key.startswith(anew) and not torch.equal(there[key], here[key])]
    assert not [key for key in differing if not key.startswith("teacher_backbone.")]  # which starts as its source does
    assert not after.continued.new
    assert after.continued.alone == 0


@pytest.mark.whole
@pytest.mark.parametrize(
    "name", sorted(name for name, each in all_methods().items() if issubclass(each, BackboneMethod))
)
def test_backbone_methods_load_convolutional_encoder(name, tmp_path):
    torch.manual_seed(3)
    encoder = ConvNetwork(ConvConfig(timm="resnet10t"))
    encoder.save_pretrained(tmp_path)
    method = method_of(small(name, f"start.weights={tmp_path}", "start.layer_decay=0.5"))
    state = method.readable.state_dict()
    assert all(torch.equal(value, state[key]) for key, value in encoder.state_dict().items())
    rates = {group["name"]: group["lr"] for group in method.make_optimizer().param_groups}
    assert {"student_matrices_x0.5", "student_matrices_x0.0625"} <= rates.keys()


@pytest.mark.whole
@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("model.predictor=subpatch_warp", "cannot continue warping dynamics.*model.encoder"),
        ("model.predictor=attention", "cannot choose its predictor"),
        ("model.timm=resnet18", "cannot set that key"),
    ],
)
def test_refused_key_is_not_called_missing(override, message):
    with pytest.raises(ConfigError, match=rf"{override.replace('=', ' is ')}.*midway_pico.*{message}") as caught:
        method_of(smoke(PICO, override))
    assert "has none" not in str(caught.value)


@pytest.mark.whole
def test_checkpoint_architecture_overrides_recipe_not_user():
    assert smoke().model["embed_dim"] == 48
    assert smoke(PICO).model == {}
    assert smoke("model.image_size=96", PICO).model == {"image_size": 96}
    with pytest.raises(ConfigError, match=r"model.embed_dim is 96, but start.weights=midway_pico has 64"):
        method_of(smoke(PICO, "model.embed_dim=96"))
    with pytest.raises(ConfigError, match=r"start\.dynamics=reinitialised"):
        method_of(smoke(PICO, "model.levels=[2]"))
    method = method_of(smoke(PICO, "model.levels=[2]", "start.dynamics=reinitialised"))
    assert method.readable.config.levels == [2]
    assert all("dynamics" in name or "head" in name for name in method.continued.new)


def test_new_size_and_normalisation_preserve_features(tmp_path):
    net = make_tiny_net(depth=3, levels=[1], target_network="ema")
    net.image_processor = MidwayImageProcessor(multiple=16, image_mean=[0.5] * 3, image_std=[0.5] * 3)
    net.save_pretrained(tmp_path)
    pixels = torch.rand(1, 3, 96, 96)
    method = method_of(smoke(f"start.weights={tmp_path}", "model.image_size=96"))
    ours = MidwayImageProcessor(multiple=16).normalisation
    for network in ("student", "teacher"):
        expected = net.encode(net.image_processor.normalisation(pixels), network=network).last
        found = method.export().encode(ours(pixels), network=network).last
        torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


def test_forecast_lists_loaded_and_new_parts():
    lines = told(smoke(PICO, "steps=300"))
    assert lines["weights of the encoder"] == "all 42 tensors loaded from the checkpoint"
    assert lines["weights of the student head"] == "all 8 tensors start from scratch: the checkpoint has none"
    assert lines["left out of the checkpoint"] == "flow head, segmentation head"
    assert lines["steps of new parts alone"] == "30"


def test_encoder_only_checkpoint_gets_new_dynamics(tmp_path):
    MidwayNetwork(MidwayConfig(embed_dim=48, depth=4, num_heads=6, dynamics=False)).save_pretrained(tmp_path)
    config = smoke(f"start.weights={tmp_path}", "views.dense_size=64")
    assert told(config)["weights of the dynamics"].endswith("start from scratch: the checkpoint has none")
    assert method_of(config).readable.config.levels == [2, 1, 0]


@pytest.mark.whole
def test_head_warmup_and_layer_decay():
    config = smoke(PICO, "steps=8", "start.head_warmup_steps=2", "start.layer_decay=0.5", "method.warmup_epochs=0")
    parts = build_parts(config)
    method, optimizer = parts.method, parts.method.make_optimizer()
    assert "student_matrices_x0.0625" in {group["name"] for group in optimizer.param_groups}
    method.network.train()
    states = [{name: value.clone() for name, value in method.network.state_dict().items()}]
    for step, batch in enumerate(parts.batches.iterate(0, 3)):
        method.schedule(optimizer, step)
        sum(method.network(parts.batches.finish(batch, torch.device("cpu"))).losses.values()).backward()
        method.before_update(step)
        optimizer.step()
        method.after_update(step)
        optimizer.zero_grad()
        states.append({name: value.clone() for name, value in method.network.state_dict().items()})
    moved = [{name for name in now if not torch.equal(before[name], now[name])} for before, now in pairwise(states)]
    for early in moved[:2]:
        assert early
        assert not [name for name in early if name.startswith("model.")]
        assert "teacher_head.mlp.0.weight" in early
    assert {"model.student.blocks.0.mlp.fc1.weight", "model.teacher.blocks.0.mlp.fc1.weight"} <= moved[2]
    groups = {group["name"]: group["lr"] for group in optimizer.param_groups}
    assert groups["student_matrices_x0.5"] == pytest.approx(groups["student_matrices_new"] / 2)


@pytest.mark.whole
def test_resume_does_not_need_initial_weights(tmp_path):
    weights = tmp_path / "weights"
    make_minimal_net().save_pretrained(weights)
    config = smoke(f"start.weights={weights}", "engine.keep_last=9", "start.head_warmup_steps=1")
    pretrain(config, tmp_path / "run")
    checkpoints = tmp_path / "run" / "checkpoints"
    whole = load_file(checkpoints / "step_4" / "network.safetensors")
    shutil.rmtree(weights)
    for gone in (("step_4",), ("step_2", "step_4")):  # killed after step 2, and before any
        for name in gone:
            shutil.rmtree(checkpoints / name)
        shutil.rmtree(tmp_path / "run" / "export")
        pretrain(config, tmp_path / "run")
        again = load_file(checkpoints / "step_4" / "network.safetensors")
        assert all(torch.equal(whole[key], again[key]) for key in whole)
    record = read_run(tmp_path / "run")
    assert len(record.run["start"]["sha256"]) == 64
    assert "model.safetensors" in record.run["start"]["files"]
    assert "starts from" in (tmp_path / "run" / "report.html").read_text()
    card = (tmp_path / "run" / "export" / "README.md").read_text()
    assert record.run["start"]["sha256"] in card
    assert "all 30 tensors loaded from the checkpoint" in card
    with pytest.raises(ConfigurationChangedError, match=r"start\.weights"):
        pretrain(smoke(PICO, "engine.keep_last=9", "start.head_warmup_steps=1"), tmp_path / "run")


@pytest.mark.whole
def test_export_saves_heads_separately(tmp_path):
    pretrain(smoke("steps=1", *SHALLOW), tmp_path / "run")
    export = tmp_path / "run" / "export"
    heads = load_file(export / HEADS)
    assert {name.split(".")[0] for name in heads} == {"student_head", "teacher_head", "centre"}
    assert not any("head" in name for name in load_file(export / "model.safetensors"))
    assert load_encoder(export).load_report.unexpected == ()
    lines = told(smoke(f"start.weights={export}"))
    assert lines["weights of the student head"] == "all 8 tensors loaded from the checkpoint"
    assert lines["steps of new parts alone"] == "0"
    with pytest.raises(ConfigError, match=r"student head .* 32x128 in the checkpoint, 16x128 expected.*reinit"):
        method_of(smoke(f"start.weights={export}", "method.head.bottleneck=16"))
    fresh = smoke(f"start.weights={export}", "method.head.bottleneck=16", "start.heads=reinitialised")
    assert told(fresh)["weights of the student head"] == "all 8 tensors start from scratch: start.heads=reinitialised"


@pytest.mark.whole
def test_converted_heads_give_the_same_outputs(tmp_path):
    def smaller(entries):
        entries["dino_loss"]["center"] = torch.randn(1, 32)

    entries = build_authors_checkpoint(tmp_path / "authors.pth", embed_dim=24, motion_dim=12, depth=9, edit=smaller)
    convert_checkpoint(tmp_path / "authors.pth", tmp_path / "out", keep_heads=True)
    sizes = "method.head={hidden: 32, bottleneck: 16, prototypes: 32}"
    method = method_of(smoke(f"start.weights={tmp_path / 'out'}", sizes))
    assert not method.continued.new
    theirs = {key.removeprefix("dino_head."): value for key, value in entries["teacher"].items() if "dino_head" in key}
    hidden = features = torch.randn(5, 24)
    for layer in (0, 2, 4):
        hidden = hidden if layer == 0 else F.gelu(hidden)
        hidden = F.linear(hidden, theirs[f"mlp.{layer}.weight"], theirs[f"mlp.{layer}.bias"])
    prototypes = theirs["last_layer.weight_g"] * F.normalize(theirs["last_layer.weight_v"], dim=1)
    with torch.no_grad():
        torch.testing.assert_close(method.network.teacher_head(features), F.normalize(hidden, dim=1) @ prototypes.T)
    assert torch.equal(method.network.centre, entries["dino_loss"]["center"][0])


def test_invalid_start_weights_are_explained(tmp_path):
    with pytest.raises(ValueError, match="midway_pico"):
        method_of(smoke("start.weights=midway_picco"))
    with pytest.raises(FileNotFoundError, match="no file"):
        method_of(smoke(f"start.weights={tmp_path}/none"))
    ConvNetwork(ConvConfig(timm="resnet10t")).save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=r"convolutional encoder \(resnet10t\).*method midway"):
        method_of(smoke(f"start.weights={tmp_path}"))


# Replay


@pytest.mark.whole
def test_every_step_includes_replayed_pairs():
    config = smoke("data.visits_per_step=4", "replay.share=0.25")
    lines = told(config)
    assert (lines["pairs per step"], lines["of these pairs replayed"]) == ("8", "2")
    batches = build_parts(config).batches
    micro = list(batches.iterate(0, 2))
    assert [len(micro[0][part]["clips"]) for part in ("new", "old")] == [6, 2]
    assert batches.finish(micro[0], torch.device("cpu"))["globals"].shape[0] == 8
    (later,) = batches.iterate(1, 2)
    assert later["old"]["clips"] == micro[1]["old"]["clips"] != micro[0]["old"]["clips"]
    assert not {clip[0] for clip in micro[0]["old"]["clips"]} & {clip[0] for clip in micro[0]["new"]["clips"]}
    assert batches.fingerprint()["replay"]["seed"] != batches.fingerprint()["seed"]


@pytest.mark.whole
def test_replay_is_split_across_processes(sample_videos):
    clip = sample_videos / "dog_mpeg4.mp4"
    old = ["replay.share=0.5", "replay.source=videos", f"replay.path={clip}", "data.visits_per_step=4"]
    whole = next(iter(build_parts(smoke(*old)).batches.iterate(0, 1)))
    halves = [next(iter(build_parts(smoke(*old), rank=r, world_size=2).batches.iterate(0, 1))) for r in (0, 1)]
    for part in ("new", "old"):
        assert whole[part]["clips"] == [clip for half in halves for clip in half[part]["clips"]]
    assert {name for name, *_ in whole["old"]["clips"]} == {clip.name}


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        (["replay.share=0.5", "replay.source=videos"], "replay.source=videos needs replay.path"),
        (["replay.share=0.5", "replay.path=old"], "replay.source=videos"),
        (["replay.source=videos", "replay.path=old"], r"no effect.*replay.share=0"),
        (["replay.share=1.5"], "replay.share"),
    ],
)
def test_invalid_replay_settings_are_rejected(overrides, message):
    with pytest.raises(ConfigError, match=message):
        smoke(*overrides)


def test_replay_needs_data_and_two_visits(tmp_path):
    with pytest.raises(FileNotFoundError, match="none"):
        build_parts(smoke("replay.share=0.5", "replay.source=videos", f"replay.path={tmp_path / 'none'}"))
    with pytest.raises(ConfigError, match=r"at least 2 videos per micro-batch.*data\.visits_per_step"):
        build_parts(smoke("replay.share=0.5", "data.visits_per_step=1"))


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("weights", ["timm:vit_small_patch16_224.dino", "midway_dino_s16", "midway_dinov2_v2"])
def test_midway_trains_a_published_encoder(weights):
    narrow = ("model={levels: [2], midway_depth: 1, predictor_depth: 1}", "method.head={hidden: 8, prototypes: 8}")
    network = method_of(load_config("midway_from_dino", ["data.path=.", f"start.weights={weights}", *narrow])).network
    side = 2 * network.model.patch_size
    views = torch.randn(1, 4, 3, side, side)
    expected = MidwayNetwork.from_pretrained(weights).encode(views).last
    torch.testing.assert_close(network.model.encode(views).last, expected, atol=1e-4, rtol=1e-4)
    assert (network.model.config.predictor, network.model.config.mlp_ratio) == ("attention", 4)

    output = network({"globals": views, "locals": torch.randn(1, 2, 3, 32, 32), "dense": views[:, :2]})
    sum(output.losses.values()).backward()
    assert network.model.student.pos_embed.grad.any()


@pytest.mark.whole
def test_warping_dynamics_are_not_continued():
    default = "start.weights=midway_dinov2_v3"
    with pytest.raises(ConfigError, match=r"cannot continue from start\.weights=midway_dinov2_v3"):
        method_of(load_config("continue_dino", [default, "data.path=videos"]))

    config = load_config("continue_small", [default, "data.path=videos"])
    _, start = make_trainable(config, make_plan(config, items=1, world_size=1))
    summary = {line.name: line.value for line in start.told}
    assert summary["weights of the dynamics"].endswith("start from scratch: method midway cannot train its dynamics")


@pytest.mark.slow
def test_continue_starts_from_all_of_midway_dino_s16():
    overrides = ["data.path=.", "start.weights=midway_dino_s16", "method.head={hidden: 8, prototypes: 8}"]
    method = method_of(load_config("continue", overrides))
    model = method.network.model
    views = torch.randn(1, 4, 3, 64, 64)
    expected = MidwayNetwork.from_pretrained("midway_dino_s16").infer_motion(views[:, 0], views[:, 1])
    actual = method.export().infer_motion(views[:, 0], views[:, 1])
    torch.testing.assert_close(actual.predicted, expected.predicted, atol=1e-4, rtol=1e-4)

    # The prediction loss alone reaches the encoder, through the fixed projection
    output = method.network({"globals": views, "locals": views[:, :0], "dense": views[:, :2]})
    output.losses["dynamics_4"].backward()
    assert model.student.pos_embed.grad.any()
    assert model.dynamics.motion_tokens.grad.any()
    assert all(parameter.grad is None for parameter in model.teacher.parameters())


@pytest.mark.whole
@pytest.mark.matrix(keep=1)
@pytest.mark.parametrize("blocks", [0, 1])
def test_only_the_last_blocks_are_trained(blocks, tmp_path):
    initial = make_minimal_net()
    initial.save_pretrained(tmp_path / "start")
    start = (f"start.weights={tmp_path / 'start'}", f"start.trained_blocks={blocks}", "start.head_warmup_steps=0")
    pretrain(smoke(*start), tmp_path / "run")
    before = initial.state_dict()
    after = MidwayNetwork.from_pretrained(tmp_path / "run/export").state_dict()
    changed = {name for name in after if name.startswith("student.") and not torch.equal(before[name], after[name])}
    trained = (f"student.blocks.{initial.config.depth - 1}.", "student.norm.") if blocks else ()
    assert changed == {name for name in after if name.startswith(trained)}
    assert not torch.equal(before["dynamics.motion_tokens"], after["dynamics.motion_tokens"])


@pytest.mark.whole
@pytest.mark.parametrize(
    ("recipe", "override"),
    [
        ("smoke", "start.trained_blocks=99"),
        ("small/latent_dynamics", "start.trained_blocks=1"),
    ],
)
def test_inapplicable_trained_blocks_are_refused(recipe, override):
    with pytest.raises(ConfigError, match=override.partition("=")[0]):
        method_of(load_config(recipe, [PICO, override]))
