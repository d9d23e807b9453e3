"""The command lines that the web app shows for the whole clip."""

import shlex

import numpy as np
import pytest
from commands import run_cli

from midway_hub.app import commands, html
from midway_hub.app.clips import Clip, FramePair, VideoClip
from midway_hub.app.session import LiveOptions, Models, PageOptions
from midway_hub.media.samples import sample_clip
from midway_hub.registry import TOY_MODEL
from midway_hub.tracking.object_prompts import Prompt

NAME = "-it's $(a) <b>.mp4"


@pytest.fixture
def clip(video, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return VideoClip(video("clip.mp4", count=5).rename(tmp_path / "-my clip.mp4"), "-my clip.mp4")


def run(lines):
    assert lines
    for line in lines:
        program, *arguments = shlex.split(line)
        assert program == "midway-hub"
        result = run_cli(*arguments)
        assert result.exit_code == 0, result.output


@pytest.mark.whole
@pytest.mark.parametrize("is_local", [True, False])
def test_commands_name_a_sample_clip_that_the_user_has(is_local, tmp_path):
    page = pytest.importorskip("midway_hub.app.page")
    models = Models("cpu")
    options = PageOptions(any_model=is_local, live=LiveOptions(first=True))
    _, sessions = page.build_page(options, models, models.load_default(TOY_MODEL), tmp_path)
    (line,) = commands.pca(sessions.bundled, TOY_MODEL)
    assert shlex.split(line)[2] == (str(sample_clip()) if is_local else "bikes.mp4")
    assert ('download="bikes.mp4"' in page._film(sessions.of("user"))) is not is_local


@pytest.mark.whole
@pytest.mark.usefixtures("small_inputs")
def test_commands_run_on_a_video(clip, tmp_path):
    run(commands.segment(clip, TOY_MODEL, None))
    run(commands.flow(clip, TOY_MODEL, 2, bidirectional=True))
    run(commands.track(clip, TOY_MODEL, 2, [(0.5, 0.5), (0, 1)], "similarity"))
    run(commands.motion(clip, TOY_MODEL, 2))
    run(commands.perturb(clip, TOY_MODEL, (1, 3), (0.5, 0.5)))
    run(commands.pca(clip, TOY_MODEL))
    run(commands.live(clip, TOY_MODEL))
    assert len(np.load(tmp_path / "motion.npy")) == 2


@pytest.mark.whole
def test_commands_run_on_two_images(picture, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pair = FramePair([picture("a.png"), picture("b.png")], ["a.png", "b.png"])
    run(commands.segment(pair, TOY_MODEL, None))
    run(commands.flow(pair, TOY_MODEL, 1))
    run(commands.perturb(pair, TOY_MODEL, (0, 1), (0.5, 0.5)))
    run(commands.pca(pair, TOY_MODEL))
    assert commands.track(pair, TOY_MODEL, 0) == []


def test_names_stay_text():
    (line,) = commands.segment(Clip(NAME, [0, 1], (8, 8)), "my model", ["traffic light", "car"])
    assert shlex.split(line)[2:] == [f"./{NAME}", "--model", "my model", "--classes", "traffic light,car"]
    assert "<b>" not in html.commands([line])


def test_clicks_are_in_pixels_of_the_original(clip):
    clip.own_size = (2 * clip.size[0], 2 * clip.size[1])
    prompts = [Prompt(points=np.array([[10, 20]]), exclude=np.array([[1, 2]])), Prompt(points=np.array([[3, 4]]))]
    (line,) = commands.propagate(clip, TOY_MODEL, 3, prompts)
    assert shlex.split(line)[5:] == ["--points", "20,40;not 2,4", "--points", "6,8", "--query-frame", "3", "--backward"]
