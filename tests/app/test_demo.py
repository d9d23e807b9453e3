"""`midway-hub demo`: what the page shows, in which order, and what it says of itself."""

import re

import numpy as np
import pytest
from conftest import make_tiny_net
from PIL import Image

from midway_hub.app import figures
from midway_hub.app.demo import run_demo
from midway_hub.media.drawing import heat_colours, overlay_heat
from midway_hub.media.video import open_video


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """The demo as it runs by default, with fewer frames."""
    seen, out = [], tmp_path_factory.mktemp("demo")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(figures, "FILM_SIDE", 128)
        patch.setattr(figures.film_numbers, "__defaults__", (3,))
        patch.setattr(figures, "MOTION_MODEL", "midway_pico")  # which downloads nothing
        path = run_demo(out=out, frames=2, progress=lambda *step: seen.append(step))
    return path, seen


@pytest.mark.whole
def test_the_page_opens_on_flow_and_shows_every_file_it_made(page):
    html = page[0].read_text()
    headings = re.findall(r"<h2>([^<]*)</h2>", html)
    assert headings == ["Optical flow", "Point tracks", "Correspondence", "Features", "Details"]
    shown = set(re.findall(r'src="([^"]+)"', html))
    assert shown == {path.name for path in page[0].parent.iterdir()} - {"index.html"}
    assert {"flow.mp4", "tracks.mp4", "correspondence_0.png", "features_1.png", "scale.png"} <= shown
    assert all('alt="' in tag for tag in re.findall(r"<img[^>]+>", html))
    assert html.count("<video") == html.count("autoplay loop muted") == 2


def test_the_default_network_leaves_correspondence_to_another_where_that_can_be_had(tiny_net, tmp_path, monkeypatch):
    assert figures.for_correspondence("mine", tiny_net) == ("mine", tiny_net)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    name, net = figures.for_correspondence("midway_pico_fast", tiny_net, offline=True)
    assert net is tiny_net
    assert "the encoder of midway_dinov2_small could not be downloaded" in name
    monkeypatch.setattr(figures, "MOTION_MODEL", "midway_pico")
    name, net = figures.for_correspondence("midway_pico_fast", tiny_net)
    assert net.load_report.source == f"registry name {name}" == "registry name midway_pico"


@pytest.mark.whole
def test_the_page_needs_nothing_from_elsewhere_and_advises_no_option(page):
    html = page[0].read_text()
    assert "http" not in html
    assert "<script" not in html
    body = html.partition("</head>")[2]
    assert re.findall(r"(?<=\s)--\w+", body) == ["--model"]  # of the command that made it
    assert "synthetic" not in html
    assert "untrained" not in html


@pytest.mark.whole
def test_untrained_weights_are_labelled_as_such(tmp_path):
    page = run_demo(out=tmp_path, frames=2, model="midway_pico_untrained")
    html = page.read_text()
    assert "untrained random numbers" in html
    assert "<h2>Optical flow</h2>" not in html  # it has no flow head


@pytest.mark.whole
def test_classes_of_real_scenes_are_shown(tmp_path, monkeypatch):
    classes = {"classes": ("road", "sky"), "palette": ((128, 64, 128), (70, 130, 180))}
    make_tiny_net(segmentation_head=classes).save_pretrained(tmp_path / "net")
    html = run_demo(out=tmp_path / "out", frames=2, model=str(tmp_path / "net")).read_text()
    assert "<h2>Segmentation</h2>" in html
    assert 'alt="road' in html or 'alt="sky' in html


@pytest.mark.whole
def test_the_page_says_what_ran_on_what(page):
    html = page[0].read_text()
    assert "midway_pico_flow (0.8 M parameters)" in html
    assert "bikes.mp4, 640×272, 250 frames, 10.00 s" in html
    assert re.search(r"sha256 [0-9a-f]{64}", html)


@pytest.mark.whole
def test_progress_is_told_to_its_end(page):
    assert {("flow", 3, 3), ("tracks", 3, 3), ("features", 2, 2), ("heatmaps", 24, 24)} <= set(page[1])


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
    with pytest.raises(ValueError, match="frames must be at least 2, got 1"):
        run_demo(out=tmp_path, frames=1)
