"""`examples/midway_minimal.py` is the package's model and training step, and needs only torch and safetensors."""

import dataclasses
import importlib.metadata
import importlib.util
import inspect
import json
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import torch
from authors_checkpoint import build_authors_checkpoint, named_input
from locations import ROOT, TESTS
from packaging.requirements import Requirement
from safetensors.torch import load_file, save_file
from tiny_networks import TINY, make_tiny_net
from transformers import PreTrainedConfig

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.storage.conversion.convert import convert_checkpoint
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import Midway
from midway_hub.training.methods.midway import MidwaySettings

FILE = ROOT / "examples" / "midway_minimal.py"
BUNDLED = ROOT / "midway_hub" / "weights"
HEAD = {"hidden": 32, "bottleneck": 16, "prototypes": 64}

GOLDEN_PROGRAM = """
import sys

sys.path += sys.argv[1:]
import torch
from midway_minimal import Midway, prediction_loss
from safetensors.torch import load_file

torch.set_grad_enabled(False)
net = Midway.from_folder("converted")
frames = load_file("frames.safetensors")
tokens = [0, 1, 15, 97, 100, 196]
outputs = {}

for name in ("student", "teacher"):
    features = getattr(net, name)(frames["a"])
    outputs |= {f"{name}.feat{block}": features[block][:, tokens] for block in (2, 5, 8, 11)}
    outputs[f"{name}.cls"] = features[11][:, 0]
for size in ("96x96", "288x512"):
    features = net.encode(frames[size])
    outputs |= {f"teacher.{size}.cls": features[:, 0], f"teacher.{size}.feat11": features[:, [0, 1, 7, -1]]}

for index, block in enumerate(("2", "5", "8")):
    level = net.dynamics.levels[block]
    for name, layers in ((f"lvl{index}.v_src", level.backward), (f"lvl{index}.v_tgt", level.backward_ema)):
        layers[0].register_forward_hook(lambda _, __, v, name=name: outputs.update({name: v[:, tokens]}))
target = torch.cat([frames["b"], frames["a"]])
latents, predictions = net.infer_motion(torch.cat([frames["a"], frames["b"]]), target)
for index, block in enumerate((2, 5, 8)):
    outputs |= {f"lvl{index}.motion": latents[block], f"lvl{index}.pred": predictions[block][:, tokens]}

z_target = net.teacher(target)
losses = torch.stack([prediction_loss(predictions[block], z_target[block]) for block in (2, 5, 8)])
torch.save(outputs | {"motion_losses": losses, "motion_loss": losses.sum()[None]}, "outputs.pt")
"""


@pytest.fixture(scope="module")
def minimal():
    spec = importlib.util.spec_from_file_location("midway_minimal", FILE)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def link_installed(name, folder):
    """Link an installed distribution into a folder, with those that it requires."""
    distribution = importlib.metadata.distribution(name)
    for top in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
        if not (folder / top).exists():
            (folder / top).symlink_to(distribution.locate_file(top))
    for requirement in map(Requirement, distribution.requires or ()):
        if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
            link_installed(requirement.name, folder)


@pytest.mark.whole
def test_golden_outputs_with_only_torch_and_safetensors(tmp_path):
    build_authors_checkpoint(tmp_path / "authors.pth")
    convert_checkpoint(tmp_path / "authors.pth", tmp_path / "converted")
    frames = {name: named_input(f"frame_{name}", (2, 3, 224, 224)) for name in "ab"}
    frames |= {f"{h}x{w}": named_input(f"img({h}, {w})", (1, 3, h, w)) for h, w in ((96, 96), (288, 512))}
    save_file(frames, tmp_path / "frames.safetensors")

    packages = tmp_path / "site-packages"
    packages.mkdir()
    for name in ("torch", "safetensors"):
        link_installed(name, packages)
    (packages / FILE.name).write_bytes(FILE.read_bytes())
    assert not any((packages / name).exists() for name in ("numpy", "timm", "transformers", "midway_hub"))
    subprocess.run([sys.executable, "-I", "-S", "-c", GOLDEN_PROGRAM, packages], cwd=tmp_path, check=True)

    golden = np.load(TESTS / "data" / "golden" / "midway_vits_golden.npz")
    expected = {name.removeprefix("vit_small."): torch.from_numpy(golden[name]).float() for name in golden}
    torch.testing.assert_close(torch.load(tmp_path / "outputs.pt"), expected, rtol=1e-3, atol=1e-4)


def test_default_architecture_is_the_packages(minimal):
    config = MidwayConfig().to_dict()
    defaults = json.loads(json.dumps(dataclasses.asdict(minimal.Config()))) | minimal.PAPER_ARCHITECTURE
    assert defaults == {key: config[key] for key in defaults}


def test_every_key_of_the_architecture_is_read_or_checked(minimal):
    keys = {field.name for field in dataclasses.fields(minimal.Config)} | set(minimal.PAPER_ARCHITECTURE)
    keys |= {"target_network", "position_dim"}  # the latter only with `projection_dim`
    without_effect = {"encoder_source", "drop_path_rate", "initializer_range"}
    of_heads = {"flow_head", "segmentation_head", "head_normalisation"}
    common = inspect.signature(PreTrainedConfig).parameters.keys()
    assert inspect.signature(MidwayConfig).parameters.keys() - common - keys == without_effect | of_heads


def test_default_hyperparameters_are_the_packages(minimal):
    settings = MidwaySettings()
    expected = {
        "LEARNING_RATE": (settings.base_lr, settings.min_lr),
        "WEIGHT_DECAY": (settings.weight_decay, settings.weight_decay_end),
        "TEACHER_MOMENTUM": (settings.teacher_momentum, 1.0),
        "WARMUP_EPOCHS": settings.warmup_epochs,
        "FREEZE_LAST_LAYER_EPOCHS": settings.freeze_last_layer_epochs,
        "MAX_GRADIENT_NORM": settings.clip,
        "DROP_PATH": settings.drop_path,
        "STUDENT_TEMPERATURE": settings.student_temperature,
        "TEACHER_TEMPERATURE": settings.teacher_temperature,
        "CENTRE_MOMENTUM": settings.center_momentum,
        "INITIAL_STD": MidwayConfig().initializer_range,
    }
    assert {name: getattr(minimal, name) for name in expected} == expected
    assert minimal.DinoHead.__init__.__defaults__ == tuple(settings.head.model_dump().values())


def both_trainings(minimal, epochs):
    """The package's method and the file's, with one step per epoch and a peak learning rate of 5e-4."""
    torch.manual_seed(0)
    length = RunLength(steps=epochs, steps_per_epoch=1, batch_size=256, visits_per_step=256)
    method = Midway({"head": HEAD}, TINY, length)
    net = minimal.Midway(minimal.Config(**TINY))
    head = minimal.DinoHead(TINY["embed_dim"], **HEAD)
    return method, minimal.Pretraining(net, epochs=epochs, steps_per_epoch=1, batch_size=256, head=head)


def weights_of(pretraining):
    return {key: value for key, value in pretraining.state_dict().items() if key != "_extra_state"}


def test_initial_weights_have_the_packages_distribution(minimal):
    method, pretraining = both_trainings(minimal, epochs=1)
    states = weights_of(pretraining), method.network.state_dict()
    moments = [{key: torch.stack(torch.std_mean(value)) for key, value in state.items()} for state in states]
    torch.testing.assert_close(*moments, rtol=0.25, atol=0.009)
    for average, trained in pretraining.model.moving_averages():
        torch.testing.assert_close(average.state_dict(), trained.state_dict(), rtol=0, atol=0)


@pytest.mark.whole
def test_steps_have_the_packages_losses_gradients_and_updates(minimal):
    """Thirteen steps cover the frozen last layer, the warm-up and the decay, with drop path and clipping."""
    method, pretraining = both_trainings(minimal, epochs=13)
    network = method.network.double().train()
    with torch.no_grad():
        for parameter in network.parameters():  # so that no bias is zero, and no average equals its source
            parameter += 0.02 * torch.randn_like(parameter)
    pretraining.double().load_state_dict(pretraining.state_dict() | network.state_dict())
    optimizer = method.make_optimizer()

    clipped = 0
    for step in range(13):
        shapes = {"globals": (2, 4, 3, 32, 32), "locals": (2, 4, 3, 16, 16), "dense": (2, 2, 3, 32, 48)}
        batch = {name: torch.randn(shape, dtype=torch.float64) for name, shape in shapes.items()}
        with torch.random.fork_rng(devices=()):
            losses = pretraining.step(*batch.values())

        method.schedule(optimizer, step)
        optimizer.zero_grad()
        expected = network(batch).losses
        sum(expected.values()).backward()
        clipped += method.before_update(step)["gradient_clipped_student"]
        optimizer.step()
        method.after_update(step)

        assert losses == pytest.approx({name: loss.item() for name, loss in expected.items()}, rel=1e-6)
        gradients = [{name: each.grad for name, each in net.named_parameters()} for net in (pretraining, network)]
        torch.testing.assert_close(*gradients, rtol=1e-4, atol=1e-6)
    assert clipped > 0
    torch.testing.assert_close(weights_of(pretraining), network.state_dict(), rtol=1e-5, atol=1e-7)


def random_batch():
    return torch.randn(2, 4, 3, 32, 32), torch.randn(2, 2, 3, 16, 16), torch.randn(2, 2, 3, 32, 32)


@pytest.mark.whole
def test_resuming_is_exact(minimal, tmp_path):
    _, first = both_trainings(minimal, epochs=13)
    _, resumed = both_trainings(minimal, epochs=13)
    for _ in range(3):
        first.step(*random_batch())
    torch.save(first.state_dict(), tmp_path / "checkpoint.pt")
    resumed.load_state_dict(torch.load(tmp_path / "checkpoint.pt"))
    for pretraining in (first, resumed):
        torch.manual_seed(0)
        pretraining.step(*random_batch())
    assert resumed.steps_done == 4
    torch.testing.assert_close(weights_of(resumed), weights_of(first), rtol=0, atol=0)


@pytest.mark.whole
def test_docstring_runs_and_the_package_loads_its_folder(minimal, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    code = "\n".join(
        line[4:] for line in minimal.__doc__.partition("The package")[0].splitlines() if line[:4].isspace()
    )
    frame, next_frame = torch.randn(2, 1, 3, 32, 48)
    names = {**vars(minimal), "frame": frame, "next_frame": next_frame, "loader": [random_batch()]}
    monkeypatch.setattr(minimal, "DinoHead", partial(minimal.DinoHead, **HEAD))
    exec(code.replace("Config()", "Config(**TINY)"), names | {"TINY": TINY})

    net = minimal.Midway.from_folder("my-network")
    loaded = MidwayNetwork.from_pretrained("my-network")
    latents, _ = net.infer_motion(frame, next_frame)
    torch.testing.assert_close(loaded.infer_motion(frame, next_frame).latents, (*latents.values(),))


@pytest.mark.whole
@pytest.mark.parametrize("name", ["saved", "midway_pico", "midway_pico_untrained"])
@torch.no_grad()
def test_checkpoints_give_the_packages_outputs(minimal, tmp_path, name):
    """The bundled ones have a single encoder in float16, and the first of them has heads."""
    make_tiny_net().save_pretrained(tmp_path / "saved")
    folder = tmp_path / name if name == "saved" else BUNDLED / name
    net, expected = minimal.Midway.from_folder(folder), MidwayNetwork.from_pretrained(folder).float()
    source, target = torch.randn(2, 2, 3, 48, 80)

    latents, predictions = net.infer_motion(source, target)
    motion = expected.infer_motion(source, target)
    assert tuple(latents) == motion.levels
    close = {"rtol": 1e-3, "atol": 1e-4}
    torch.testing.assert_close((*latents.values(), *predictions.values()), motion.latents + motion.predicted, **close)
    torch.testing.assert_close(net.encode(source), expected.encode(source, output_format="tokens").last, **close)


@pytest.mark.parametrize(
    ("key", "value"),
    [("gating", False), ("backward", False), ("refinement", False), ("dynamics", False), ("num_registers", 2)],
)
def test_variants_are_refused(minimal, tmp_path, key, value):
    make_tiny_net(**{key: value}).save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=key):
        minimal.Midway.from_folder(tmp_path)


@pytest.mark.parametrize(
    ("name", "key"),
    [
        ("midway_dinov2_v3", "predictor"),
        ("midway_dino_s16", "projection_dim"),
        ("motion_segmenter_pico", "model_type"),
        ("coco_segmentation_head", "embed_dim"),
    ],
)
def test_other_checkpoints_are_refused(minimal, name, key):
    with pytest.raises(ValueError, match=key):
        minimal.Midway.from_folder(BUNDLED / name)


def test_missing_weights_are_refused(minimal, tmp_path):
    make_tiny_net().save_pretrained(tmp_path)
    state = load_file(tmp_path / "model.safetensors")
    del state["dynamics.motion_tokens"]
    save_file({key: value.clone() for key, value in state.items()}, tmp_path / "model.safetensors")
    with pytest.raises(RuntimeError, match="motion_tokens"):
        minimal.Midway.from_folder(tmp_path)


def test_frames_must_be_whole_patches(minimal):
    net = minimal.Midway(minimal.Config(**TINY))
    frames = torch.zeros(1, 3, 32, 40)
    with pytest.raises(ValueError, match="40"):
        net.encode(frames)
    with pytest.raises(ValueError, match="40"):
        net.infer_motion(frames, frames)
