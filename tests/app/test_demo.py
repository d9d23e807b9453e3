"""`midway-hub demo`: what the page shows, in which order, and what it says of itself."""

import re
from dataclasses import replace
from html import unescape

import numpy as np
import pytest
from PIL import Image
from small_demo import shrink_demo

from midway_hub.app import clips, excerpts, figures, overview
from midway_hub.app.demo import run_demo
from midway_hub.media.drawing import heat_colours, overlay_heat
from midway_hub.media.video import open_video


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """The demo of a model that needs no download, with fewer and smaller frames."""
    seen, out = [], tmp_path_factory.mktemp("demo")
    with pytest.MonkeyPatch.context() as patch:
        shrink_demo(patch)
        patch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path_factory.mktemp("empty_cache")))
        path = run_demo(
            out=out, model="midway_pico_flow_v3", frames=2, offline=True, progress=lambda *step: seen.append(step)
        )
    return path, seen


@pytest.mark.whole
def test_page_has_a_video_and_one_picture_per_result(page):
    html = page[0].read_text()
    headings = re.findall(r"<h2>([^<]*)</h2>", html)
    assert headings == [
        "Optical flow",
        "Point tracks",
        "Motion latents",
        "Correspondence",
        "Patch features",
        "Try your own video",
    ]
    pictures = re.findall(r'<img src="([^"]+)" alt=', html)
    assert pictures == ["flow.png", "tracks.png", "latents.png", "correspondence.png", "patches.png"]
    assert html.count("<video") == html.count("autoplay loop muted") == 1
    assert code_blocks(html)[-1] == "midway-hub demo your_video.mp4 --model midway_pico_flow_v3"


@pytest.mark.whole
def test_page_links_to_every_file(page):
    linked = set(re.findall(r'href="([^"]+)"', page[0].read_text()))
    assert linked == {path.name for path in page[0].parent.iterdir()} - {"index.html"}
    earlier = {"overview.mp4", "overview.gif", "flow.mp4", "tracks.mp4", "correspondence_3.png", "features_1.png"}
    assert earlier <= linked


def code_blocks(html):
    return [unescape(code) for code in re.findall(r"<code>(.*?)</code>", html, re.DOTALL)]


@pytest.mark.whole
def test_each_line_makes_its_picture(video, tmp_path, monkeypatch):
    shrink_demo(monkeypatch)
    clip = video("it's <b>.mp4")
    html = run_demo(clip, out=tmp_path / "demo", model="midway_pico_flow_v3", frames=2, draws=1).read_text()
    assert "<b>" not in html
    setup, *lines, command = code_blocks(html)
    assert command == "midway-hub demo your_video.mp4 --model midway_pico_flow_v3"

    names = {}
    exec(setup, names)
    assert re.findall(r"import .*", setup) == ["import midway_hub as mh"]
    for line, file in zip(lines, re.findall(r'<img src="([^"]+)"', html), strict=True):
        np.testing.assert_array_equal(eval(line, names), Image.open(tmp_path / "demo" / file), err_msg=line)


@pytest.mark.whole
def test_page_names_a_missing_head(page):
    assert "no segmentation head" in page[0].read_text()


@pytest.mark.whole
def test_the_page_needs_nothing_from_elsewhere_and_advises_no_option(page):
    html = page[0].read_text()
    assert "http" not in html
    assert "<script" not in html
    body = html.partition("</head>")[2]
    assert re.findall(r"(?<=\s)--\w+", body) == ["--model"]  # in the command that repeats this demo
    assert "untrained" not in html


@pytest.mark.whole
def test_untrained_weights_are_labelled_as_such(tmp_path, monkeypatch):
    shrink_demo(monkeypatch)
    monkeypatch.setattr(excerpts, "PAIRS", 1)
    monkeypatch.setattr(clips, "SAMPLE_MOMENT", replace(clips.SAMPLE_MOMENT, queries=[(0.5, 0.5)]))
    monkeypatch.setattr(excerpts, "corners", lambda *frames, **options: [(0.5, 0.5)])
    page = run_demo(out=tmp_path, frames=2, draws=1, model="midway_pico_untrained")
    html = page.read_text()
    assert "This model is untrained" in html
    assert "<h2>Optical flow</h2>" not in html  # it has no flow head


@pytest.mark.whole
def test_default_model_finds_the_man_and_the_cars(tmp_path, monkeypatch):
    monkeypatch.setattr(overview, "FRAME_SIDE", 168)
    monkeypatch.setattr(excerpts, "PAIRS", 1)
    monkeypatch.setattr(figures, "INPUT_SIDE", 56)
    drawn, names = [], []
    write = overview.write_overview
    monkeypatch.setattr(overview, "write_overview", lambda *args, **kw: drawn.append(args[0]) or write(*args, **kw))
    html = run_demo(out=tmp_path, frames=2, draws=1, loaded=names.append).read_text()
    if names != ["midway_dinov2_v3"]:
        pytest.skip("facebook/dinov2-small could not be downloaded")

    assert "Model: midway_dinov2_v3" in html
    assert re.findall(r"<h2>([^<]*)</h2>", html)[:4] == [
        "Segmentation",
        "Optical flow",
        "Point tracks",
        "Motion latents",
    ]
    (predictions,) = drawn
    classes = {predictions.segmentation.names[label] for label in np.unique(predictions.segmentation.labels)}
    assert {"person", "car", "building"} <= classes
    assert predictions.flow.reliable.all()
    assert predictions.tracks.visible[-1].mean() > 0.7


@pytest.mark.whole
def test_the_page_says_what_ran_on_what(page):
    html = page[0].read_text()
    assert "midway_pico_flow_v3 (1.1 M parameters)" in html
    assert "bikes.mp4, 640×272, 250 frames, 10.00 s" in html
    assert re.search(r"sha256 [0-9a-f]{64}", html)


@pytest.mark.whole
def test_progress_is_told_to_its_end(page):
    assert {("flow", 3, 3), ("track", 4, 4), ("features", 2, 2)} <= set(page[1])


@pytest.mark.whole
def test_pictures_are_not_blank(page):
    for picture in page[0].parent.glob("*.png"):
        assert np.asarray(Image.open(picture)).std() > 10
    for film in page[0].parent.glob("*.mp4"):
        with open_video(film) as video:
            assert video.get_frames([1]).std() > 10


def test_heat_is_hottest_at_its_top():
    colours = heat_colours(np.array([[0.0, 0.5, 1.0, 2.0]]), top=1.0)
    assert colours[0, 0].tolist() == [0, 0, 4]
    assert colours[0, 2].tolist() == colours[0, 3].tolist() == [252, 255, 164]
    brightness = colours.astype(float).sum(axis=-1)[0]
    assert brightness[0] < brightness[1] < brightness[2]


def test_where_there_is_no_heat_the_frame_shows_in_grey():
    frame = Image.fromarray(np.full((4, 4, 3), (200, 100, 50), dtype=np.uint8))
    overlaid = np.asarray(overlay_heat(frame, np.zeros((4, 4)), top=1.0))
    assert (overlaid == np.asarray(frame.convert("L"))[..., None]).all()


def test_features_of_one_frame_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"frames.*at least 2.*got 1"):
        run_demo(out=tmp_path, frames=1)


@pytest.mark.slow
def test_truncated_video_warns_once(video, tmp_path, monkeypatch, caplog):
    shrink_demo(monkeypatch)
    file = video("cut.mp4", count=40)
    file.write_bytes(file.read_bytes()[: file.stat().st_size * 9 // 10])
    run_demo(file, out=tmp_path / "demo", model="midway_pico_flow_v3", frames=2, offline=True)
    assert caplog.text.count("only the first") == 1
