"""Which runs of a comparison share a row, and which settings the rows show."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from midway_hub import MidwayConfig
from midway_hub.training.comparison.candidates import Candidate
from midway_hub.training.comparison.settings import RunSettings
from midway_hub.training.data.sources import build_source
from midway_hub.training.report.record import RunRecord
from midway_hub.training.runs.pretraining_config import load_config

VIDEOS = {"kind": "videos", "items": 1, "hash": "a", "gap": "0.15-0.7 seconds", "pairs_per_visit": 1}


def run(name, *overrides, recipe="nano/midway", fingerprint=VIDEOS, record=None):
    config = load_config(recipe, ["data.path=videos", *overrides] if recipe.startswith("nano") else overrides)
    fields = {"derived": [], "origin": {}, "steps": [], "series": {}, "unreadable": []}
    data = {"fingerprint": fingerprint or build_source(config.data, seed=config.seed).fingerprint()}
    return Candidate(name, RunRecord(Path(name), config=config.to_dict(), run=record or {}, data=data, **fields), 1)


def rows(*runs):
    return ["".join(each.name for each in group) for group in RunSettings(runs).group_seeds()]


def shown(*runs):
    settings = RunSettings(runs)
    values = []
    for each in runs:
        config = MidwayConfig(**each.record.config["model"], dynamics=each.record.setting("method", "name") == "midway")
        values.append(settings.differing_values(each, SimpleNamespace(config=config)))
    return values


def test_runs_on_other_footage_have_their_own_rows():
    runs = run("a"), run("b", "seed=1", fingerprint=VIDEOS | {"hash": "b"}), run("c", "seed=2")
    assert rows(*runs) == ["ac", "b"]
    first, second, _ = shown(*runs)
    assert first.keys() == {"data.fingerprint"}
    assert first != second


def test_moved_footage_is_the_same():
    assert rows(run("a"), run("b", "seed=1", "data.path=elsewhere")) == ["ab"]


def test_seeds_of_synthetic_scenes_share_a_row():
    assert rows(*(run(f"{seed}", f"seed={seed}", recipe="smoke", fingerprint=None) for seed in (0, 1))) == ["01"]


def test_other_starting_weights_have_their_own_rows():
    runs = (run(f"{seed}", f"seed={seed}", record={"start": {"sha256": sha}}) for seed, sha in enumerate("aba"))
    assert rows(*runs) == ["02", "1"]


def test_default_is_shown_by_its_value():
    assert shown(run("a"), run("b", "model.gating=false")) == [{"model.gating": True}, {"model.gating": False}]


def test_default_that_is_spelled_out_is_no_difference():
    assert rows(run("a"), run("b", "seed=1", "model.gating=true")) == ["ab"]


def test_method_without_dynamics_shows_none_of_their_settings():
    midway, dino = shown(run("a"), run("b", recipe="nano/dino"))
    assert (midway["model.motion_dim"], dino["method.name"]) == (50, "dino")
    assert "model.motion_dim" not in dino
    assert "data.fingerprint" not in dino


def test_another_method_is_no_ablation():
    assert not RunSettings([run("a", recipe="smoke"), run("b", recipe="nano/dino")]).redraws_encoder()


@pytest.mark.parametrize(
    ("recipe", "override", "is_redrawn"),
    [("nano/midway", "model.gating=false", False), ("smoke", "model.gating=false", True), ("smoke", "steps=9", False)],
)
def test_ablation_that_draws_another_encoder_is_noticed(recipe, override, is_redrawn):
    assert RunSettings([run("a", recipe=recipe), run("b", override, recipe=recipe)]).redraws_encoder() == is_redrawn
