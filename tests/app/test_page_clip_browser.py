"""Long, damaged and reloaded clips, levels and the copy button, in a real Chromium."""

import base64
import io
import shlex
from importlib.util import find_spec

import numpy as np
import pytest
from app_frames import textures
from PIL import Image
from served_page import CHROMIUM, FLAGS, serving
from tiny_networks import make_deep_net, make_minimal_net
from video_clips import number_of, write_clip

from midway_hub.media.video.writer import write_video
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


@pytest.mark.parametrize("name", ['Why? 10:30 "take".mp4', "<b>${1+1}{{2}}`é`.mp4"])
def test_command_names_the_users_file(page, video, tmp_path, name):
    content = video(count=2).read_bytes()
    upload(page, {"name": name, "mimeType": "video/mp4", "buffer": content})
    says(page, "#mw-film", f"{name}: 2 frames")
    page.get_by_role("tab", name="Features").click()
    says(page, "#mw-features", "midway-hub pca")
    assert shlex.split(page.inner_text("#mw-features code"))[2] == name
    page.screenshot(path=tmp_path / "name.png", full_page=True)


def test_correspondence_of_4k_says_that_it_is_rounded(page, tmp_path):
    scene = Image.fromarray(textures([0], (96, 170))[0]).resize((4000, 2224))
    frames = [np.asarray(scene.crop((x, y, x + 3840, y + 2160))) for x, y in ((160, 64), (0, 0))]
    write_video(tmp_path / "4k.mp4", frames, fps=10, crf=35)
    upload(page, tmp_path / "4k.mp4")
    says(page, "#mw-film", "3840×2160")
    page.get_by_role("tab", name="Correspondence").click()
    says(page, "#mw-correspondence figcaption", "rounded to patches of 77 pixels")  # 8 of 224 rows
    page.screenshot(path=tmp_path / "rounded.png", full_page=True)


def test_unknown_class_is_named(page, tmp_path):
    net = make_minimal_net(segmentation_head={"classes": ("road", "tree"), "palette": [(0, 0, 0)] * 2})
    load(page, net, tmp_path / "mine")
    says(page, "#mw-segmentation", "--opacity")
    field = page.get_by_label("Only these")
    field.press_sequentially("rabbit", delay=30)
    field.press("Enter")
    page.wait_for_timeout(1500)  # for the answer to Enter
    says(page, "#mw-lacking", "has no class “rabbit”")
    page.screenshot(path=tmp_path / "rabbit.png", full_page=True)

    field.fill("")
    field.press_sequentially("tree", delay=30)
    field.press("Enter")
    says(page, "#mw-segmentation", "--classes tree")
    playwright.expect(page.locator("#mw-lacking .mw-note")).to_have_count(0)


def test_frames_stay_beside_their_features(page, tmp_path):
    page.get_by_role("tab", name="Features").click()
    page.wait_for_selector("#mw-features img")
    for width in (1280, 1152, 1000, 700, 390):
        page.set_viewport_size({"width": width, "height": 900})
        tops = page.locator("#mw-features img").evaluate_all("all => all.map(each => each.getBoundingClientRect().y)")
        assert tops[::2] == tops[1::2]
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        page.screenshot(path=tmp_path / f"features_{width}.png", full_page=True)


def test_flow_of_a_small_clip_has_a_colour_wheel(page, tmp_path):
    write_video(tmp_path / "small.mp4", textures([0, 4, 8], (180, 320)), fps=10)
    upload(page, tmp_path / "small.mp4")
    says(page, "#mw-film", "320×180")
    page.get_by_role("tab", name="Flow").click()
    page.wait_for_function("document.querySelector('#mw-flow video')?.currentTime > 0")
    assert page.locator("#mw-flow video").evaluate("video => video.videoWidth") == 2 * 640 + 108
    page.screenshot(path=tmp_path / "wheel.png", full_page=True)


def test_unusable_uploads_say_only_their_cause_and_warn_once(capfd, open_page, video, tmp_path):
    cut = video("cut.mp4", count=40)
    cut.write_bytes(cut.read_bytes()[: cut.stat().st_size * 9 // 10])
    (tmp_path / "empty.mp4").touch()
    (tmp_path / "server").mkdir()
    with serving(tmp_path / "server", "app", "--model", TOY_MODEL) as (address, _), open_page() as page:
        page.goto(address)
        page.get_by_role("tab", name="Features").click()
        upload(page, tmp_path / "empty.mp4")
        says(page, "#mw-trouble", "empty.mp4: the file is empty")
        assert "untrunc" not in page.inner_text("#mw-trouble")
        upload(page, cut)
        says(page, "#mw-warning", "only the first")
        says(page, "#mw-features", "cut.mp4")
    assert capfd.readouterr().err.count("only the first") == 1
