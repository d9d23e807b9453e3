"""A task has one dataclass of options, and its command runs its function."""

import inspect
import json
from dataclasses import fields

import pytest
from commands import run_cli
from extraction import make_video

import midway_hub as mh
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.inference.masks.per_frame import SegmentOptions
from midway_hub.inference.moving.options import MovingOptions
from midway_hub.inference.objects.function import PropagateOptions
from midway_hub.inference.points.function import TrackingOptions

OPTIONS = {
    "flow": FlowOptions,
    "segment": SegmentOptions,
    "track": TrackingOptions,
    "propagate": PropagateOptions,
    "segment_motion": MovingOptions,
}


@pytest.mark.parametrize("task", OPTIONS)
def test_fields_are_keywords_with_the_same_defaults(task):
    parameters = inspect.signature(getattr(mh, task)).parameters
    defaults = {field.name: field.default for field in fields(OPTIONS[task])}
    assert defaults == {name: parameters[name].default for name in defaults}


@pytest.mark.whole
@pytest.mark.parametrize(
    ("task", "command"),
    [
        ("flow", "flow"),
        ("segment", "segment"),
        ("track", "track"),
        ("propagate", "propagate --box 1,1,20,20"),
        ("segment_motion", "segment-motion"),
        ("perturb", "perturb --at 5,5"),
    ],
)
def test_command_calls_its_function(task, command, tmp_path, monkeypatch):
    def function(*sources, size, **options):
        raise ValueError(json.dumps([task, size]))

    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(vars(mh), task, function)
    ran = run_cli(*command.split(), make_video(tmp_path / "clip.mp4"), "-m", "midway_pico", "--size", 48)
    assert json.dumps([task, 48]) in ran.stderr
