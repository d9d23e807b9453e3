"""Long, damaged and reloaded clips, levels and the copy button, in a real Chromium."""

import base64
import io
from importlib.util import find_spec

import numpy as np
import pytest
from PIL import Image
from served_page import CHROMIUM, FLAGS, serving
from tiny_networks import make_deep_net, make_minimal_net
from video_clips import number_of, write_clip

from midway_hub.registry import TOY_MODEL

playwright = pytest.importorskip("playwright.sync_api", reason="driving a browser needs playwright")

PATIENCE = 120_000  # milliseconds
PLAYER_FRAME = """video => {
  const canvas = Object.assign(document.createElement('canvas'), {width: video.videoWidth, height: video.videoHeight});
  canvas.getContext('2d').drawImage(video, 0, 0);
  return canvas.toDataURL().split(',')[1];
}"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("gradio") is None, reason="the page needs the extra `app`"),
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium: apt-get install chromium"),
]


@pytest.fixture(scope="module")
def open_page(tmp_path_factory):
    """Return a function that opens the page of a server with a limit of 5 MB, and none on the length."""
    arguments = ("app", "--model", TOY_MODEL, "--max-mb", "5")
    with serving(tmp_path_factory.mktemp("server"), *arguments) as (address, _), playwright.sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=CHROMIUM, args=list(FLAGS))

        def visit():
            page = browser.new_page(viewport={"width": 1280, "height": 900})
            page.set_default_timeout(PATIENCE)
            page.goto(address)
            return page

        yield visit
        browser.close()


@pytest.fixture
def page(open_page):
    """A new user's page at the Segmentation tab, which computes nothing with this model."""
    with open_page() as page:
        page.wait_for_selector("#mw-overview video")
        page.get_by_role("tab", name="Segmentation").click()
        says(page, "#mw-segmentation", "does not segment")
        yield page


def says(page, selector, text):
    playwright.expect(page.locator(selector)).to_contain_text(text, timeout=PATIENCE)


def load(page, net, folder):
    net.save_pretrained(folder)
    page.fill("#mw-other input, #mw-other textarea", str(folder))
    page.get_by_role("button", name="Load", exact=True).click()


def upload(page, path):
    page.set_input_files("#mw-upload input[type=file]", path)


@pytest.mark.parametrize(
    ("name", "times"),
    [
        ("long.mp4", range(0, 2160, 10)),
        ("late.mp4", range(150, 2310, 10)),
        ("late.webm", range(150, 2310, 10)),
        ("converted.mkv", range(150, 2310, 10)),
    ],
)
def test_player_follows_the_start_frame(page, tmp_path, name, times):
    codec = "libvpx" if name.endswith(".webm") else "libx264"
    upload(page, write_clip(tmp_path / name, len(times), times=times, codec=codec))
    says(page, "#mw-film", f"{name}: 216 frames")
    for frame, time in ((196, "1:05.33"), (4, "0:01.33")):
        page.get_by_label("number input for Start frame").fill(str(frame))
        says(page, "#mw-source", time)
        page.wait_for_function("(v => !v.seeking && v.readyState > 1)(document.querySelector('#mw-film video'))")
        image = Image.open(io.BytesIO(base64.b64decode(page.locator("#mw-film video").evaluate(PLAYER_FRAME))))
        assert number_of(np.asarray(image.convert("RGB"))) == frame
        assert page.get_by_label("number input for Start frame").input_value() == str(frame)


def test_reload_says_once_that_the_upload_is_gone(page, open_page, video):
    upload(page, video("<b>${1}{{2}}.mp4"))
    says(page, "#mw-film", "10 frames")
    name = page.inner_text("#mw-film .mw-caption").partition(":")[0]
    with open_page() as visitor:
        says(visitor, "#mw-film", "bikes.mp4")
        assert "{{2}}" not in visitor.content()
    page.reload()
    says(page, "#mw-trouble", f"{name} is gone")
    says(page, "#mw-film", "bikes.mp4")

    page.reload()
    page.get_by_role("tab", name="Segmentation").click()
    says(page, "#mw-segmentation", "does not segment")
    assert not page.locator("#mw-trouble .mw-note").count()


def test_dropped_file_over_the_limit_names_the_option(page, video):
    files = page.evaluate_handle(
        "() => { const data = new DataTransfer(); data.items.add(new File([new Uint8Array(6e6)], '<b>${1}.mp4')); "
        "return data; }"
    )
    page.dispatch_event("#mw-upload button:has(input)", "drop", {"dataTransfer": files})
    says(page, "#mw-trouble", "<b>${1}.mp4: 6.0 MB")
    says(page, "#mw-trouble", "--max-mb")
    assert not page.locator(".toast-body").count()
    upload(page, video("small.mp4"))
    says(page, "#mw-film", "small.mp4")


def test_absent_class_is_named(page, tmp_path):
    net = make_minimal_net(segmentation_head={"classes": ("road", "tree"), "palette": [(0, 0, 0)] * 2})
    *_, bias = net.segmentation_head.parameters()
    bias.data[1] = -1e4
    load(page, net, tmp_path / "mine")
    says(page, "#mw-segmentation", "--opacity")
    page.get_by_label("Only these").click()
    page.get_by_role("option", name="tree").click()
    says(page, "#mw-segmentation", "No tree in frame 30")
    assert not page.locator("#mw-segmentation a[download='cutout.png'], #mw-segmentation .mw-legend").count()


def test_correspondence_is_one_large_image_of_the_chosen_level(page, tmp_path):
    load(page, make_deep_net(levels=(8, 5, 2)), tmp_path / "mine")
    says(page, "#mw-about", "not in the registry")
    page.get_by_role("tab", name="Correspondence").click()
    says(page, "#mw-correspondence", "frames 30 and 34, run")
    assert page.locator("#mw-correspondence img").bounding_box()["width"] > 600
    says(page, "#mw-correspondence", "--level 2 ")
    page.locator("#mw-level").get_by_label("8").check()
    says(page, "#mw-correspondence", "--level 8 ")
    page.get_by_label("number input for Start frame").fill("31")
    says(page, "#mw-correspondence figcaption", "Frame 35, level 8")


def test_repair_command_is_copied(page, damaged_video):
    upload(page, damaged_video.rename(damaged_video.with_name("my clip.mp4")))
    says(page, "#mw-trouble [role=alert]", "my clip.mp4: frame")
    page.click("#mw-trouble .mw-copy")
    says(page, "#mw-trouble .mw-copy", "Copied")
    field = page.locator("#mw-other input, #mw-other textarea")
    field.press("ControlOrMeta+V")
    assert field.input_value() == "ffmpeg -i './my clip.mp4' './my clip_repaired.mp4'"
