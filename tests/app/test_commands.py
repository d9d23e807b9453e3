"""The command lines that the web app shows for the whole clip."""

import shlex

import numpy as np
import pytest
from commands import run_cli

from midway_hub.app import commands, html
from midway_hub.app.clips import Clip, FramePair, VideoClip
from midway_hub.app.commands import Settings
from midway_hub.app.session import LiveOptions, Models, PageOptions
from midway_hub.cli.options import classes_of
from midway_hub.media.samples import sample_clip
from midway_hub.registry import TOY_MODEL
from midway_hub.tracking.objects.prompts import Prompt

NAME = "-it's $(a) <b>.mp4"


@pytest.fixture
def clip(video, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return VideoClip(video("clip.mp4", count=6).rename(tmp_path / "-my clip.mp4"), "-my clip.mp4")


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
    (line,) = Settings(sessions.bundled, TOY_MODEL).command("pca")
    assert shlex.split(line)[2] == (str(sample_clip()) if is_local else "bikes.mp4")
    assert ('download="bikes.mp4"' in page._film(sessions.of("user"))) is not is_local


@pytest.mark.whole
@pytest.mark.usefixtures("small_inputs")
def test_commands_run_on_a_video(clip, tmp_path):
    settings = Settings(clip, TOY_MODEL, start=3, step=2)
    run(settings.command("segment", opacity=0.3, size=48))
    run(settings.command("flow"))
    run(settings.command("flow", bidirectional=True))
    run(Settings(clip, TOY_MODEL, step=3).command("flow", bidirectional=True))
    run(settings.command("track", points=commands.points_text(clip, [(0.5, 0.5), (0, 1)]), method="similarity"))
    run(settings.command("motion", size=64))
    run(settings.command("trajectories", size=64))
    run(settings.command("perturb", pair="1,3", at=commands.points_text(clip, [(0.5, 0.5)]), size=64))
    run(settings.command("pca", size=64))
    run(settings.command("live", headless=True, no_flow=True))
    assert len(np.load(*tmp_path.glob("motion_*.npy"))) == 2


@pytest.mark.whole
def test_commands_run_on_two_images(picture, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pair = FramePair([picture("a.png"), picture("b.png")], ["a.png", "b.png"])
    settings = Settings(pair, TOY_MODEL)
    run(settings.command("segment"))
    run(settings.command("flow", bidirectional=True))
    run(settings.command("perturb", at="5,5"))
    run(settings.command("pca"))
    assert settings.command("track") == []


def test_names_stay_text():
    names = ("traffic light", 'a "car", parked')
    (line,) = Settings(Clip(NAME, [0, 1], (8, 8)), "my model").command("segment", classes=commands.classes_text(names))
    *words, classes = shlex.split(line)[2:-2]
    assert words == [f"./{NAME}", "--model", "my model", "--classes"]
    assert classes_of(classes) == names
    assert "<b>" not in html.commands([line])


def test_clicks_become_options(clip):
    prompts = [Prompt(points=np.array([[10, 20]]), exclude=np.array([[1, 2]])), Prompt(points=np.array([[3, 4]]))]
    clicks = [commands.clicks_text(prompt) for prompt in prompts]
    (line,) = Settings(clip, TOY_MODEL, start=3, step=2).command("propagate", points=clicks)
    assert "--points '10,20;not 1,2' --points 3,4 --every 2 --start 1 --query-frame 3 --backward" in line


def test_cutouts_have_different_names(video):
    clips = [VideoClip(video(name), name) for name in ("a.mp4", "b.mp4")]
    lines = [
        shlex.split(*Settings(clip, TOY_MODEL).command("propagate", points=[point], cutout=True))
        for clip in clips
        for point in ("1,1", "2,2")
    ]
    assert len({line[line.index("--cutout") + 1] for line in lines}) == 4


@pytest.mark.parametrize(
    ("start", "step", "expected"),
    [(8, 3, "--every 3 --start 2"), (7, 4, "--every 4 --start 3"), (5, 5, "--every 5"), (2, 9, "--every 7 --start 2")],
)
def test_step_holds_near_the_end(video, start, step, expected):
    (line,) = Settings(VideoClip(video(), "clip.mp4"), TOY_MODEL, start, step).command("flow")
    assert f"{expected} -o" in line
