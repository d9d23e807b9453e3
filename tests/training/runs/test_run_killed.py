"""A killed and resumed run of any kind ends with the same weights as an uninterrupted one."""

import json
import random
import shutil

import pytest
from tiny_networks import make_tiny_net
from training_runs import finish, kill_after, last_weights

from midway_hub.registry import bundled_folder, get_entry

STEPS = 12
EACH = (f"steps={STEPS}", "engine.log_every=1", "engine.checkpoint_every_steps=3")
SMALL = ("data.world.size=[32,48]", "data.world.textures.tiles=4", "engine.accelerator=cpu", "start.weights=WEIGHTS")
FLOW = ("flow", "flow_synthetic_small", *SMALL, "data.batch_size=4", "evaluation.limit=2",
        "task.head={layer_dims: [8, 8, 8, 8], feature_dim: 8, last_dim: 8}")  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "workers", "processes"),
    [
        *((("pretrain", "smoke"), workers, processes) for workers in (0, 2) for processes in (1, 2)),
        *((FLOW, workers, processes) for workers, processes in ((0, 1), (2, 1), (0, 2))),
        (("flow", "flow_pyramid", *SMALL, "data.epoch_examples=16", "evaluation.every_steps=0"), 0, 1),
    ],
)
def test_killed_run_resumes_exactly(run, workers, processes, tmp_path):
    make_tiny_net().save_pretrained(tmp_path / "net")
    told = [option.replace("WEIGHTS", str(tmp_path / "net")) for option in run]
    asked = (*told, *EACH, f"data.workers={workers}")
    finish(tmp_path / "whole", *asked, processes=processes)
    kill_after(random.randint(4, STEPS - 2), tmp_path / "killed", *asked, processes=processes)
    finish(tmp_path / "killed", *asked, processes=processes)
    assert last_weights(tmp_path / "killed", STEPS) == last_weights(tmp_path / "whole", STEPS)
    assert len(json.loads((tmp_path / "killed" / "run.json").read_text())["resumes"]) == 1


@pytest.mark.slow
def test_killed_run_resumes_without_initial_weights(tmp_path):
    weights = shutil.copytree(bundled_folder(get_entry("midway_pico")), tmp_path / "weights")
    world = ("data.world.size=[64,64]", "data.world.textures.tiles=4", "data.world.textures.tile_size=64")
    old = ("data.visits_per_step=4", "replay.share=0.25", "start.head_warmup_steps=6", "start.layer_decay=0.8")
    asked = ("pretrain", "smoke", *EACH, *world, *old, "data.workers=0", f"start.weights={weights}")
    finish(tmp_path / "whole", *asked)
    kill_after(4, tmp_path / "killed", *asked)
    shutil.rmtree(weights)
    finish(tmp_path / "killed", *asked)
    assert last_weights(tmp_path / "killed", STEPS) == last_weights(tmp_path / "whole", STEPS)
