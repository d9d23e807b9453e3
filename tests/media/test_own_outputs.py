"""What this package wrote among the user's videos is not taken for footage."""

from pathlib import Path

import pytest
from commands import run_cli
from PIL import Image
from video_clips import HEIGHT, WIDTH, write_clip

from midway_hub.media.checksums import save_label_map
from midway_hub.media.sources import CLIPS, FILES, PAIRS, find_clips
from midway_hub.training.data.sources.videos import find_videos


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make(names, maps=""):
    for path in map(Path, [*names.split(), *maps.split()]):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    for name in maps.split():
        save_label_map(Image.new("P", (8, 8)), Path(name))


def names_in(folder, kinds=FILES):
    return [source.name for source in find_clips(folder, kinds).items]


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("out", ["videos/out/", "videos/"])
@pytest.mark.parametrize(
    "command", ["propagate --mask mask.png -m midway_pico --size 32", "segment-motion --method background --size 56"]
)
def test_outputs_of_mask_commands_are_skipped(command, out, caplog):
    Path("videos").mkdir()
    write_clip(Path("videos/a.mp4"), 4)
    mask = Image.new("L", (WIDTH, HEIGHT))
    mask.paste(255, (8, 8, 24, 24))
    mask.save("mask.png")
    assert run_cli(*command.split(), "videos/a.mp4", "-o", out).exit_code == 0

    assert names_in("videos") == names_in("videos", CLIPS) == ["a.mp4"]
    assert [source.paths for source in find_clips("videos", PAIRS).items] == [(Path("videos/a.mp4"),)]
    assert [name for name, _ in find_videos(Path("videos"))] == ["a.mp4"]
    assert str(Path(out)) in caplog.text


def test_an_output_folder_may_be_the_input():
    make("out/overlay.mp4", maps="out/masks/0.png")
    assert names_in("out") == ["masks/0.png", "overlay.mp4"]
    assert names_in("out/masks") == ["0.png"]


def test_the_users_files_of_our_names_stay():
    make("v/a/overlay.mp4 v/a/masks/0.png v/b/preview.mp4 v/b/fit.json v/c/flow.mp4 v/c/index.html")
    assert names_in("v") == ["a/masks/0.png", "a/overlay.mp4", "b/preview.mp4", "c/flow.mp4"]


def test_edited_maps_are_skipped_but_photos_stay():
    make("v/masks/2.png v/a.png v/b.jpg", maps="v/masks/0.png v/masks/1.png v/a_map.png v/b_map.png")
    assert names_in("v") == ["a.png", "b.jpg"]


def test_a_lone_photo_among_maps_stays():
    make("v/day/a.png", maps="v/day/a_1.png v/day/a_2.png v/day/a_3.png")
    assert names_in("v") == ["day/a.png"]
    assert names_in("v/day") == ["a.png"]


def test_previews_of_demo_and_fit_are_skipped():
    make("v/demo/overview.mp4 v/demo/flow.png v/demo/mine.mp4 v/fit/preview.mp4")
    Path("v/demo/index.html").write_text("<code>midway-hub demo your_video.mp4</code>")
    Path("v/fit/fit.json").write_text('{"settings": {}}')
    assert names_in("v") == ["demo/mine.mp4"]
