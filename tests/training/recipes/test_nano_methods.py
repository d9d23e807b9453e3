"""The recipes `nano/METHOD`. Only CMP trains in CI, because it uses the most parts."""

import json
import shutil
from pathlib import Path

import gpu_scenarios
import pretend_gpu
import pytest
from processes import run_python
from task_values import frames
from training_runs import last_weights

from midway_hub.media.video.writer import write_video
from midway_hub.training.data.flow_provider.providers import PeerFlow
from midway_hub.training.evaluation.probes.learning import SPREAD
from midway_hub.training.methods import all_methods
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.cmp_validation import NEAREST_ERROR, NETWORK_ERROR
from midway_hub.training.runs.pretraining import Pretraining, make_trainable
from midway_hub.training.runs.pretraining_config import load_config, make_plan
from midway_hub.training.runs.validation import Validation

NAMES = sorted(set(all_methods()) - {"latent_dynamics", "projected_dynamics"})  # these two train no encoder
QUICK = ("data.path=clip.mp4", "data.visits_per_step=2", "steps=3", "engine.checkpoint_every_steps=2")


@pytest.fixture
def _video(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video("clip.mp4", frames(138, 186), fps=5)


def train(name, folder, *overrides):
    Pretraining(load_config(f"nano/{name}", [*QUICK, *overrides]), Path(folder)).run()


@pytest.mark.parametrize("name", NAMES)
def test_methods_share_encoder_and_optimizer(name):
    config, nano = (load_config(recipe, ["data.path=."]) for recipe in (f"nano/{name}", "nano"))
    assert config.method.name == name
    assert config.frame_cache.model_dump(exclude={"flow"}) == nano.frame_cache.model_dump(exclude={"flow"})
    assert config.validation == nano.validation

    plan = make_plan(config, items=1, world_size=1)
    method, _ = make_trainable(config, plan)
    assert type(method.make_optimizer()).__name__ == "Muon"
    for key in ("image_size", "patch_size", "embed_dim", "depth", "num_heads", "mlp_ratio", "positions"):
        assert getattr(method.readable.config, key) == nano.model[key]

    encoder = method.export().encoder()
    assert encoder.patch_embed.proj.bias.abs().max() > 0
    for block in encoder.blocks:
        assert block.mlp.fc1.weight.std().item() == pytest.approx(nano.method.initial.encoder_std, rel=0.05)
        assert block.attn.qkv.bias[0] == nano.method.initial.locality


@pytest.mark.parametrize(
    ("name", "spread", "warnings"),
    [
        ("dino", 0.374, ["collapse"]),
        ("flowe", 0.1, ["collapse"]),
        ("dynamo_window", 0.1, ["collapse"]),
        # Runs with these spreads had gained on their start
        ("flowe", 0.332, []),
        ("poodle", 0.336, []),
        ("tdv", 0.434, []),
        ("dynamo_window", 0.202, []),
        ("croco", 0.589, []),
        ("cmp", 0.374, []),
    ],
)
def test_collapse_depends_on_the_method(name, spread, warnings, tmp_path, monkeypatch):
    config = load_config(f"nano/{name}", ["data.path=."])
    method, _ = make_trainable(config, make_plan(config, items=1, world_size=1))
    validation = Validation(config, method, tmp_path, None)
    monkeypatch.setattr(Validation, "_pairs", ("footage", []))
    validation.review(0, {SPREAD: 0.771})
    assert [*validation.review(600, {SPREAD: spread}).warnings] == warnings


@pytest.mark.whole
@pytest.mark.usefixtures("_video")
def test_cmp_reports_its_flow_and_computes_it_once(monkeypatch):
    train("cmp", "run")
    record = read_run("run")
    assert list(record.logged(f"held_out/{NETWORK_ERROR}")) == [0, 3]
    assert len(set(record.logged(f"held_out/{NEAREST_ERROR}").values())) == 1  # the guides stay the same
    assert Path("run/held_out_after.png").is_file()

    expected = last_weights(Path("run"), 3)
    shutil.rmtree("run/checkpoints/step_3")
    monkeypatch.setattr(PeerFlow, "_estimate", lambda *_: pytest.fail("flow was computed again"))
    monkeypatch.setattr(Pretraining, "_make_monitor", lambda *_: None)  # held-out flow is not cached
    train("cmp", "run")
    assert last_weights(Path("run"), 3) == expected


@pytest.mark.slow
@pytest.mark.skipif(not pretend_gpu.is_supported(), reason=pretend_gpu.REQUIREMENTS)
def test_runs_on_the_simulated_gpu(tmp_path):
    process = run_python(gpu_scenarios.__file__, tmp_path, *(f"nano/{name}" for name in NAMES))
    assert process.returncode == 0, process.stderr[-3000:]
    results = json.loads((tmp_path / "results.json").read_text())
    assert {name: result["error"] for name, result in results.items()} == {f"nano/{name}": None for name in NAMES}
    assert all(result["operations"] for result in results.values())


@pytest.mark.parametrize("name", NAMES)
def test_encoder_can_be_widened(name):
    overrides = ["data.path=.", "model.embed_dim=128", "model.num_heads=4"]
    if own_heads := {"tcore": "method.matching_heads", "tdv": "method.motion.heads"}.get(name):
        config = load_config(f"nano/{name}", overrides)
        with pytest.raises(ValueError, match=own_heads):
            make_trainable(config, make_plan(config, items=1, world_size=1))
        overrides.append(f"{own_heads}=4")

    config = load_config(f"nano/{name}", overrides)
    method, _ = make_trainable(config, make_plan(config, items=1, world_size=1))
    assert method.readable.config.embed_dim == 128
