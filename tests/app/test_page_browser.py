"""The page as users meet it: a real server, a real Chromium without a window, clicks, keys and uploads."""

import json
import os
import re
import shutil
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from urllib.parse import urlsplit

import numpy as np
import pytest
from app_frames import seconds_of_sound, textures, write_calm_video
from PIL import Image
from served_page import AIM_X, CHROMIUM, FLAGS, serving
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork, open_video, sample_clip
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.points.tracks import Tracks

playwright = pytest.importorskip("playwright.sync_api", reason="driving a browser needs playwright")

PATIENCE = 240_000
RESULT = "img, video"
WIDTH, HEIGHT = 640, 272  # of the sample clip

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("gradio") is None, reason="the page needs the extra `app`"),
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium: apt-get install chromium"),
]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """The address of a page, started as a user would, and the folder that it keeps its files in."""
    with serving(tmp_path_factory.mktemp("server")) as started:
        yield started


@pytest.fixture(scope="module")
def browser():
    with playwright.sync_playwright() as driver:
        chromium = driver.chromium.launch(executable_path=CHROMIUM, args=list(FLAGS))
        yield chromium
        chromium.close()


@pytest.fixture
def page(server, browser):
    """A new user's page with its first result; afterwards, no request may have left this machine."""
    opened = browser.new_page(viewport={"width": 1280, "height": 900})
    opened.set_default_timeout(PATIENCE)
    asked = []
    opened.on("request", lambda request: asked.append(request.url))
    opened.goto(server[0])
    opened.wait_for_selector("#mw-overview video")
    yield opened
    opened.close()
    elsewhere = [url for url in asked if urlsplit(url).scheme in ("http", "https", "ws", "wss")]
    assert {urlsplit(url).hostname for url in elsewhere} == {"127.0.0.1"}


def says(page, place, words):
    page.wait_for_function(
        "([place, words]) => document.querySelector(place)?.innerText.includes(words)", arg=[place, words]
    )


def plays(page, place):
    page.wait_for_function(f"document.querySelector('{place} video')?.currentTime > 0")


def click_at(page, kind, x, y, **options):
    box = page.locator(f"#mw-{kind}-source img").bounding_box()
    page.click(f"#mw-{kind}-source img", position={"x": x * box["width"], "y": y * box["height"]}, **options)


def slide(page, name="Start frame"):
    page.get_by_role("slider", name=name).focus()
    page.keyboard.press("ArrowRight")


def open_tab(page, name):
    """Open a tab, which may be behind the button that holds what a narrow page has no room for."""
    page.get_by_role("tab").first.wait_for()
    tab = page.get_by_role("tab", name=name)
    if tab.count() and tab.first.is_visible():
        tab.first.click()
    else:
        page.locator(".overflow-menu > button").click()
        page.locator(".overflow-dropdown").get_by_text(name).click()


def test_the_page_opens_with_the_upload_box_and_the_overview_on_its_first_screen(page):
    plays(page, "#mw-overview")
    upload, overview = (page.locator(place).bounding_box() for place in ("#mw-upload", "#mw-overview video"))
    assert upload["y"] + upload["height"] < overview["y"]
    assert overview["y"] + overview["height"] < page.viewport_size["height"]
    says(page, "#mw-overview", "Model: midway_pico_flow_v3.")
    assert "Apache-2.0" in page.inner_text("#mw-about")
    assert page.get_by_label("Model (licence)").input_value() == "midway_pico_flow_v3 (Apache-2.0)"
    open_tab(page, "Segmentation")
    says(page, "#mw-segmentation", "Choose midway_dinov2_v3")  # it has no such head


def test_by_default_every_tab_opens_with_a_result_of_midway_dinov2_that_can_be_downloaded(browser, tmp_path):
    try:
        MidwayNetwork.from_pretrained("midway_dinov2_v3")  # the server is offline, and reads the cache
    except OSError:
        pytest.skip("facebook/dinov2-small could not be downloaded")
    expected = {
        "overview": {"overview.mp4", "overview.gif"},
        "segmentation": {"segmentation.png", "labels.png", "labels.npz"},
        "flow": {"flow.mp4", "flow.npy"},
        "tracks": {"tracks.mp4", "tracks.csv"},
        "latents": {"latents.mp4", "trajectories.png", "latents.npy"},
        "correspondence": {"correspondence.png"},
        "features": {"features.png"},
    }
    with serving(tmp_path, "app") as (address, _):
        page = browser.new_page(viewport={"width": 1280, "height": 900})
        page.set_default_timeout(PATIENCE)
        page.goto(address)
        for kind, names in expected.items():
            open_tab(page, kind.capitalize())
            page.wait_for_selector(f"#mw-{kind} a[download], #mw-{kind} [role=alert]")
            text = page.inner_text(f"#mw-{kind}")
            assert "Model: midway_dinov2_v3." in text
            assert "probably wrong" not in text
            assert "midway-hub " in text
            assert not page.locator(f"#mw-{kind}-cancel").is_visible()
            assert download_all(page, kind, tmp_path / "downloads") == names
            page.screenshot(path=tmp_path / f"{kind}.png", full_page=True)
        page.close()
    assert np.load(tmp_path / "downloads" / "flow.npy").shape == (12, HEIGHT, WIDTH, 2)
    assert Tracks.load(tmp_path / "downloads" / "tracks.csv").lost[-1].sum() <= 1


def download_all(page, kind, folder):
    """Click every link of a result, and return the names of the files."""
    names = set()
    for link in page.locator(f"#mw-{kind} a[download]").all():
        with page.expect_download() as started:
            link.click()
        path = folder / started.value.suggested_filename
        started.value.save_as(path)
        assert path.stat().st_size > 100
        names.add(path.name)
    return names


def test_the_clip_plays(page):
    page.evaluate("document.querySelector('#mw-film video').play()")
    page.wait_for_function("document.querySelector('#mw-film video').currentTime > 7.7")  # it starts at 7.48 s
    facts = page.evaluate("(v => [v.videoWidth, v.videoHeight, v.duration])(document.querySelector('#mw-film video'))")
    assert facts[:2] == [WIDTH, HEIGHT]
    assert facts[2] == pytest.approx(10, abs=0.05)


def peak(page, before=None):
    """The words on the strongest response, once they are others than before."""
    found = "document.querySelector('#mw-correspondence').innerText.match(/peak at [0-9]+, [0-9]+/)"
    page.wait_for_function(f"before => {found} && {found}[0] != before", arg=before)
    return page.evaluate(f"{found}[0]")


def place_of(words):
    return tuple(map(int, re.findall(r"\d+", words)))


def test_a_click_shows_responses_near_the_point_and_keys_do_the_same(page):
    open_tab(page, "Correspondence")
    shown = peak(page)
    for x, y in ((0.25, 0.3), (0.75, 0.7)):
        click_at(page, "correspondence", x, y)
        shown = peak(page, shown)
        assert np.abs(np.subtract(place_of(shown), (WIDTH * x, HEIGHT * y))).max() <= 65
    page.focus("#mw-correspondence-source .mw-picker")
    for _ in range(10):
        page.keyboard.press("ArrowLeft")
    page.keyboard.press("Enter")
    shown = peak(page, shown)
    assert np.abs(np.subtract(place_of(shown), (WIDTH * 0.3, HEIGHT / 2))).max() <= 65


def test_a_broken_upload_shows_a_message_and_the_page_goes_on(page, server, tmp_path):
    broken = tmp_path / "holiday.mp4"
    broken.write_bytes(b"this is no video")
    page.set_input_files("#mw-upload input[type=file]", str(broken))
    page.wait_for_selector("#mw-trouble [role=alert]")
    assert "holiday.mp4" in page.inner_text("#mw-trouble")
    open_tab(page, "Features")
    page.wait_for_selector("#mw-features img")
    assert list(server[1].rglob("holiday.mp4")) == []


def test_two_pictures_are_looked_at_and_deleted_once_they_are_read(page, server, tmp_path):
    for name, shade in (("first.png", 80), ("second.png", 120)):
        Image.radial_gradient("L").point(lambda value, shade=shade: value // 2 + shade).save(tmp_path / name)
    page.set_input_files("#mw-upload input[type=file]", [str(tmp_path / name) for name in ("first.png", "second.png")])
    says(page, "#mw-film", "two images of 256×256")
    says(page, "#mw-overview", "Frames 0 to 1.")
    open_tab(page, "Flow")
    page.wait_for_selector("#mw-flow img")
    assert {path.name for path in server[1].rglob("*.png")} == {"flow.png"}


def test_an_uploaded_video_is_shown_and_deleted_when_its_user_leaves(page, server, tmp_path):
    frames = [np.full((64, 96, 3), shade, np.uint8) for shade in range(0, 200, 10)]
    write_video(tmp_path / "street.mp4", frames, fps=10)
    first = page.evaluate("document.querySelector('#mw-overview video').src")
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "street.mp4"))
    says(page, "#mw-film", "street.mp4: 20 frames of 96×64")
    page.wait_for_function("document.querySelector('#mw-film video').readyState >= 3")
    assert page.evaluate("document.querySelector('#mw-film video').videoWidth") == 96
    page.wait_for_function(
        "before => ![before, undefined].includes(document.querySelector('#mw-overview video')?.src)", arg=first
    )
    plays(page, "#mw-overview")
    assert {path.name for path in _uploaded(server[1])} >= {"upload_0.mp4", "overview.mp4"}
    page.goto("about:blank")
    deadline = time.monotonic() + 30
    while len(_uploaded(server[1])) > 2 and time.monotonic() < deadline:
        time.sleep(0.2)
    # Those of the sample clip stay for the next user.
    assert sorted(path.name for path in _uploaded(server[1])) == ["overview.gif", "overview.mp4"]


def test_an_upload_beyond_the_limit_shows_a_message(page, tmp_path):
    (tmp_path / "large.mp4").write_bytes(os.urandom(2_000_000))
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "large.mp4"))
    says(page, "#mw-trouble", "large.mp4: 2.0 MB is over the limit of 1 MB")
    says(page, "#mw-trouble", "--max-mb")


def test_upload_just_beyond_the_limit(page, tmp_path):
    (tmp_path / "large.mp4").write_bytes(os.urandom(1_010_000))
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "large.mp4"))
    says(page, "#mw-trouble", "limit of 1 MB")


def _uploaded(folder):
    """Files with something in them, but for the sample clip."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    return [path for path in files if path.stat().st_size and path.name not in ("bikes.mp4", "seconds", "passes")]


def load(page, name):
    page.fill("#mw-other input, #mw-other textarea", name)
    page.get_by_role("button", name="Load", exact=True).click()


def test_what_a_model_lacks_is_said_plainly(page):
    open_tab(page, "Flow")
    load(page, "midway_pico_untrained")
    says(page, "#mw-warning", "untrained")
    assert page.get_by_label("Model (licence)").input_value().startswith("midway_pico_untrained")
    says(page, "#mw-flow [role=alert]", "midway_pico_untrained has no flow head")


def test_a_model_that_is_not_there_shows_a_message_and_the_one_before_stays(page):
    load(page, "./no/such/model.safetensors")
    says(page, "#mw-about [role=alert]", "no/such/model")
    assert "Apache-2.0" in page.inner_text("#mw-about")


def test_tracks_play_as_a_video_and_clicked_points_replace_those_chosen(page):
    open_tab(page, "Tracks")
    shorten(page, 4)
    says(page, "#mw-tracks", "over 4 frames")
    plays(page, "#mw-tracks")
    click_at(page, "tracks", 0.4, 0.6)
    says(page, "#mw-tracks-source", "1 selected")
    says(page, "#mw-tracks", "of 1.")
    page.click("#mw-tracks-clear")
    says(page, "#mw-tracks-source", "chosen automatically")


def test_a_click_shows_the_mask_before_the_video_follows_it(cached_sam, page, slow):
    open_tab(page, "Objects")
    says(page, "#mw-objects", "Click an object")
    slow(0.05)
    click_at(page, "objects", 0.38, 0.45)
    says(page, "#mw-objects-source", "1 selected")
    says(page, "#mw-objects-source", "click on the rest")
    assert not page.locator("#mw-objects video").count()
    slow(0)
    plays(page, "#mw-objects")

    with page.expect_download() as download:
        page.click("#mw-objects a[download='mot.txt']")
    frame, _, left, top, width, height = np.loadtxt(download.value.path(), delimiter=",", ndmin=2)[0, :6]
    assert frame == 31
    assert left < 0.38 * WIDTH < left + width < left + WIDTH / 2
    assert top < 0.45 * HEIGHT < top + height
    page.click("#mw-objects-clear")
    says(page, "#mw-objects", "Click an object")


def test_calm_clip_double_click_and_sound(cached_sam, page, tmp_path):
    open_tab(page, "Objects")
    shorten(page, 3)
    page.set_input_files("#mw-upload input[type=file]", str(write_calm_video(tmp_path / "calm.mp4")))
    page.wait_for_selector("#mw-objects-source img[width='96']")
    click_at(page, "objects", 0.5, 0.5, click_count=2)
    says(page, "#mw-objects", "1 of 1. ")
    assert "in steps of 2" in words_of(page, "objects")
    with page.expect_download() as download:
        page.click("#mw-objects a[download='cutout.webm']")
    assert seconds_of_sound(download.value.path()) == pytest.approx(0.6, abs=0.05)
    assert not page.locator("#mw-objects-source [role=alert]").count()  # as a second click would have caused

    click_at(page, "objects", 0.55, 0.45)
    says(page, "#mw-objects-source [role=alert]", "object 1")
    assert "1 selected" in words_of(page, "objects-source")


def clicks_of(page):
    """Return how many clicks each object has in the command."""
    return [points.count(",") for points in re.findall(r"--points (\S+)", words_of(page, "objects"))]


def test_objects_are_chosen_corrected_and_undone(cached_sam, page, tmp_path):
    open_tab(page, "Objects")
    shorten(page, 2)
    page.get_by_label("removes from it").check()
    click_at(page, "objects", 0.38, 0.45)
    says(page, "#mw-objects-source [role=alert]", "selects a new object")
    assert "selected" not in words_of(page, "objects-source")

    page.get_by_label("selects a new object").check()
    for count, position in enumerate([(0.15, 0.5), (0.45, 0.55), (0.9, 0.15)], start=1):
        click_at(page, "objects", *position)
        says(page, "#mw-objects-source", f"{count} selected")
    page.click("#mw-objects-undo")
    says(page, "#mw-objects-source", "2 selected. Object 2")
    says(page, "#mw-objects", "of 2. ")
    objects = page.locator("#mw-objects-chosen")
    playwright.expect(objects.get_by_role("radio")).to_have_count(2)
    playwright.expect(objects.get_by_label("2")).to_be_checked()

    objects.get_by_label("1").check()
    says(page, "#mw-objects-source", "Object 1")
    page.get_by_label("adds to the chosen object").check()
    click_at(page, "objects", 0.15, 0.75)
    says(page, "#mw-objects", "--points '")
    assert clicks_of(page) == [2, 1]
    playwright.expect(objects.get_by_label("1")).to_be_checked()
    page.screenshot(path=tmp_path / "corrected.png", full_page=True)

    page.click("#mw-objects-clear")
    says(page, "#mw-objects", "Click an object")
    playwright.expect(objects).to_be_hidden()
    page.dblclick("#mw-objects-undo")
    says(page, "#mw-objects", "of 2. ")
    page.wait_for_function("/--points [^;]+$/.test(document.querySelector('#mw-objects').innerText)")
    assert clicks_of(page) == [1, 1]

    slide(page)
    says(page, "#mw-objects-source .mw-warn", "frame 30")
    says(page, "#mw-objects", "Click an object")
    playwright.expect(objects).to_be_hidden()
    page.screenshot(path=tmp_path / "cleared.png", full_page=True)


def test_points_are_undone_and_their_clearing_is_announced(page, tmp_path):
    open_tab(page, "Tracks")
    shorten(page, 2)
    for x in (0.2, 0.4, 0.6):
        click_at(page, "tracks", x, 0.6)
    says(page, "#mw-tracks", "of 3.")
    page.click("#mw-tracks-undo")
    says(page, "#mw-tracks-source", "2 selected")
    says(page, "#mw-tracks", "of 2.")

    for _ in range(3):
        slide(page)
    says(page, "#mw-tracks-source", "Frame 33")
    says(page, "#mw-tracks-source .mw-warn", "frame 30")
    page.screenshot(path=tmp_path / "points.png", full_page=True)
    click_at(page, "tracks", 0.5, 0.5)
    says(page, "#mw-tracks-source", "1 selected")
    assert not page.locator("#mw-tracks-source .mw-warn").count()
    page.click("#mw-bundled")
    says(page, "#mw-tracks-source .mw-warn", "frame 33")


def test_upload_of_289_frames_opens_in_its_first_half(page, tmp_path):
    write_video(tmp_path / "long.mp4", textures([n * n // 300 for n in range(289)]), fps=30)  # ever faster
    open_tab(page, "Segmentation")
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "long.mp4"))
    says(page, "#mw-film", "289 frames")
    start = page.get_by_label("number input for Start frame").first
    playwright.expect(start).to_have_attribute("max", "287")
    assert int(start.input_value()) <= 145


def test_lost_object_suggests_a_box(cached_sam, page, tmp_path):
    with open_video(write_calm_video(tmp_path / "calm.mp4")) as video:
        (frame,) = video.get_frames([0])
    write_video(tmp_path / "gone.mp4", [frame, np.tile(frame[:, :32], (1, 3, 1))], fps=10)
    open_tab(page, "Objects")
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "gone.mp4"))
    page.wait_for_selector("#mw-objects-source img[width='96']")
    click_at(page, "objects", 0.5, 0.5)
    says(page, "#mw-objects", "Model:")
    assert re.search("Object 1 was lost after frame 0.*--box", words_of(page, "objects"))


def test_double_click_and_held_key_add_one_point(page):
    open_tab(page, "Tracks")
    shorten(page, 2)
    click_at(page, "tracks", 0.4, 0.6, click_count=2)
    says(page, "#mw-tracks", "of 1.")

    page.focus("#mw-tracks-source .mw-picker")
    for _ in range(5):
        page.keyboard.press("ArrowRight")
    for _ in range(3):
        page.keyboard.down("Enter")
    page.keyboard.up("Enter")
    says(page, "#mw-tracks", "of 2.")
    page.focus("#mw-tracks-source .mw-picker")
    assert page.locator("#mw-tracks-source .mw-aim").evaluate(AIM_X) == pytest.approx(0.6, abs=0.01)


def test_a_warning_is_shown_to_its_visitor_only(page, browser, server, tmp_path):
    visitor = browser.new_page()
    visitor.set_default_timeout(PATIENCE)
    visitor.goto(server[0])
    write_video(tmp_path / "blank.mp4", np.zeros((2, 64, 96, 3), np.uint8), fps=10)
    for each in (visitor, page):
        each.wait_for_selector("#mw-overview video")
        shorten(each, 2)
        open_tab(each, "Tracks")
    page.set_input_files("#mw-upload input[type=file]", str(tmp_path / "blank.mp4"))
    visitor.click("#mw-tracks-run")
    says(page, "#mw-tracks .mw-warn", "frame 0 is blank")
    says(visitor, "#mw-tracks", "over 2 frames")
    assert "blank" not in visitor.inner_text("body")
    page.screenshot(path=tmp_path / "warning.png", full_page=True)
    visitor.close()


def test_distance_is_visible_and_stays(page):
    open_tab(page, "Correspondence")
    distance = page.get_by_label("number input for Frames to the later frame").first
    says(page, "#mw-correspondence", "--pair 30,34")
    slide(page, "Frames to the later frame")
    says(page, "#mw-correspondence", "--pair 30,35")
    slide(page, "Frame step")
    slide(page)
    says(page, "#mw-correspondence", "--pair 31,36")
    assert distance.input_value() == "5"
    assert page.locator("img[alt^='Frame 31']:visible").count() == 1

    page.click("#mw-bundled")
    says(page, "#mw-correspondence", "--pair 30,34")
    playwright.expect(distance).to_have_value("4")


def test_enter_selects_the_typed_class(page, tmp_path):
    classes = ("street furniture", "tree", "Teddy Bear", "ear", "bear")
    make_minimal_net(segmentation_head={"classes": classes, "palette": [(0, 0, 0)] * 5}).save_pretrained(tmp_path / "a")
    open_tab(page, "Segmentation")
    load(page, str(tmp_path / "a"))
    says(page, "#mw-segmentation", "--opacity 0.6")
    field = page.get_by_label("Only these")
    for name in ("tree", "ear", "bear"):
        field.click()
        field.press_sequentially(name, delay=50)
        field.press("Enter")
        says(page, "#mw-segmentation", f"--classes {name} ")
        page.click("#mw-classes .remove-all")
        field.blur()


def test_typed_numbers_and_a_new_start_frame(page, tmp_path):
    open_tab(page, "Tracks")
    length = page.get_by_label("number input for Number of frames").first
    length.clear()
    length.press_sequentially("10", delay=700)
    says(page, "#mw-tracks", "over 10 frames")
    assert not page.locator(".toast-body").count()

    shorten(page, 3)
    click_at(page, "tracks", 0.4, 0.6)
    says(page, "#mw-tracks-source", "1 selected")
    slide(page, "Frame step")
    says(page, "#mw-tracks", "--every 2 --query-frame 30")
    slide(page)
    says(page, "#mw-tracks-source", "Frame 31: points are chosen automatically")
    says(page, "#mw-tracks", "--every 2 --start 1 --query-frame 31")
    page.screenshot(path=tmp_path / "tracks.png", full_page=True)


def test_clearing_the_classes_shows_all_again(page, tmp_path):
    classes = {"classes": ("road", "sky"), "palette": ((128, 64, 128), (70, 130, 180))}
    make_minimal_net(segmentation_head=classes).save_pretrained(tmp_path / "mine")
    open_tab(page, "Segmentation")
    load(page, str(tmp_path / "mine"))
    says(page, "#mw-segmentation", "--opacity 0.6")
    assert "mine" in page.get_by_label("Model (licence)").input_value()
    field = page.get_by_label("Only these")
    for clear in (page.locator("#mw-classes .remove-all").click, lambda: field.press("Backspace")):
        field.click()
        page.get_by_role("option", name="sky").click()
        says(page, "#mw-segmentation", "--classes sky")
        clear()
        page.wait_for_function("/--model \\S+ --opacity/.test(document.querySelector('#mw-segmentation').innerText)")
        field.blur()
    page.screenshot(path=tmp_path / "classes.png", full_page=True)


class RefusingHub(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(403)

    do_HEAD = do_GET  # noqa: N815


def test_failed_download_and_restart_are_told(browser, portrait, tmp_path):
    context = browser.new_context(viewport={"width": 1280, "height": 900})
    context.set_default_timeout(PATIENCE)
    page = context.new_page()
    with ThreadingHTTPServer(("127.0.0.1", 0), RefusingHub) as hub:
        threading.Thread(target=hub.serve_forever, daemon=True).start()
        with serving(tmp_path, hub=f"http://127.0.0.1:{hub.server_port}") as (address, _):
            page.goto(address)
            upload(page, portrait)
            open_tab(page, "Objects")
            click_at(page, "objects", 0.5, 0.5)
            says(page, "#mw-objects-source [role=alert]", "facebook/sam2.1")
            page.get_by_label("Model (licence)").click()
            page.get_by_role("option", name="midway_dinov2_v3 (").click()
            says(page, "#mw-about [role=alert]", "facebook/dinov2-small")
            says(page, "#mw-about [role=alert]", f"127.0.0.1:{hub.server_port} returned HTTP 403")
            assert page.get_by_label("Model (licence)").input_value().startswith("midway_pico_flow_v3")
            page.screenshot(path=tmp_path / "download.png", full_page=True)
        hub.shutdown()

    with serving(tmp_path, port=urlsplit(address).port) as (address, _):
        open_tab(page, "Flow")
        page.get_by_text("Open the full address").first.wait_for()
        page.screenshot(path=tmp_path / "stale.png")
        context.new_page().goto(address)  # which gives the first page a valid cookie too
        open_tab(page, "Features")
        says(page, "#mw-features", "Reload the page")
        assert not page.locator("#mw-features img").count()
        page.screenshot(path=tmp_path / "restart.png")
    context.close()


def shorten(page, frames):
    length = page.get_by_label("number input for Number of frames").first
    length.fill(str(frames))
    length.press("Tab")


# -- a portrait upload -------------------------------------------------------------------------------------------------

PORTRAIT = (1080, 1920)


@pytest.fixture(scope="module")
def portrait(tmp_path_factory):
    """Ten frames of the sample clip's cyclist, as a phone would record them."""
    path = tmp_path_factory.mktemp("portrait") / "portrait.mp4"
    with open_video(sample_clip()) as video:
        frames = video.get_frames(range(30, 40))[:, :, 230:383]
    write_video(path, [np.asarray(Image.fromarray(frame).resize(PORTRAIT)) for frame in frames], fps=25, crf=30)
    return path


def upload(page, path, *, start=0, step=1):
    """Upload a video, and choose two of its frames. The Segmentation tab is open, which computes little."""
    open_tab(page, "Segmentation")
    page.set_input_files("#mw-upload input[type=file]", str(path))
    says(page, "#mw-film", f"{path.name}: 10 frames")
    shorten(page, 2)
    for name, value in (("Frame step", step), ("Start frame", start)):
        page.get_by_label(f"number input for {name}").first.fill(str(value))


def words_of(page, kind):
    return page.inner_text(f"#mw-{kind}")


def fits_the_screen(page, *places):
    boxes = [page.locator(place).first.bounding_box() for place in places]
    return max(box["y"] + box["height"] for box in boxes) - min(box["y"] for box in boxes) < 0.8 * 900


def test_portrait_correspondence_adds_up(page, portrait, tmp_path):
    upload(page, portrait)
    open_tab(page, "Correspondence")
    says(page, "#mw-correspondence", "portrait.mp4")
    click_at(page, "correspondence", 0.5, 0.2)
    page.wait_for_function("/query at \\d+, [34]\\d\\d /.test(document.querySelector('#mw-correspondence').innerText)")
    query, at, peak, moved = (
        np.array(re.findall(rf"{words} ([+-]?\d+), ?([+-]?\d+)", words_of(page, "correspondence"))[-1], int)
        for words in ("query at", "--at", "peak at", "moved")
    )
    assert query == pytest.approx((540, 384), abs=40)
    assert (at.tolist(), peak.tolist()) == (query.tolist(), (query + moved).tolist())
    assert fits_the_screen(page, "#mw-correspondence-source img", "#mw-correspondence figcaption")
    page.screenshot(path=tmp_path / "correspondence.png", full_page=True)


def test_portrait_objects_keep_their_size(cached_sam, page, portrait, tmp_path):
    names = set()
    for clip in (portrait, shutil.copy(portrait, tmp_path / "second.mp4")):
        upload(page, clip, step=2)
        open_tab(page, "Objects")
        says(page, "#mw-objects", "Click an object")
        click_at(page, "objects", 0.5, 0.6)
        says(page, "#mw-objects", clip.name)
        names |= {*re.findall(r"--cutout (\S+)", words_of(page, "objects"))}
    assert len(names) == 2
    assert "one in 2 frames" in words_of(page, "objects")
    assert fits_the_screen(page, "#mw-objects-source img", "#mw-objects-clear")
    page.screenshot(path=tmp_path / "objects.png", full_page=True)

    for name in ("coco.json", "cutout.webm"):
        with page.expect_download() as download:
            page.click(f"#mw-objects a[download='{name}']")
        download.value.save_as(tmp_path / name)
    image = json.loads((tmp_path / "coco.json").read_text(encoding="utf-8"))["images"][0]
    with open_video(tmp_path / "cutout.webm") as cutout:
        assert (cutout.width, cutout.height) == (image["width"], image["height"]) == PORTRAIT


def test_portrait_tracks_and_features(page, portrait, tmp_path):
    upload(page, portrait, start=8, step=3)
    open_tab(page, "Tracks")
    says(page, "#mw-tracks", "--every 3 --start 2 --query-frame 8")
    for number in range(1, 14):
        click_at(page, "tracks", number / 15, 0.5)
        says(page, "#mw-tracks-source", f"{number} selected" if number < 13 else "up to 12 points")
    says(page, "#mw-tracks", "of 12.")
    assert fits_the_screen(page, "#mw-tracks-source img", "#mw-tracks-clear")
    page.screenshot(path=tmp_path / "tracks.png", full_page=True)

    upload(page, portrait)
    open_tab(page, "Features")
    says(page, "#mw-features", "0.04 s, features")
    assert page.locator("#mw-features img").count() == 4
    shorten(page, 10)
    says(page, "#mw-features", "0.36 s, features")
    page.screenshot(path=tmp_path / "features.png", full_page=True)


def test_portrait_classes_and_another_model(page, portrait, tmp_path):
    classes = {"classes": ("road", "person"), "palette": ((128, 64, 128), (220, 20, 60))}
    make_minimal_net(segmentation_head=classes).save_pretrained(tmp_path / "mine")
    upload(page, portrait)
    load(page, str(tmp_path / "mine"))
    says(page, "#mw-segmentation", "--opacity")
    page.get_by_label("Only these").click()
    page.get_by_role("option", name="person").click()
    says(page, "#mw-segmentation", "--classes person")
    page.get_by_label("Only these").blur()
    download_all(page, "segmentation", tmp_path)
    assert {Image.open(tmp_path / name).size for name in ("labels.png", "cutout.png")} == {PORTRAIT}
    page.screenshot(path=tmp_path / "segmentation.png", full_page=True)

    load(page, "midway_pico_flow_v3")
    says(page, "#mw-segmentation", "does not segment")
    page.wait_for_timeout(1500)
    assert not page.locator(".toast-body, .error").count()


def test_portrait_old_result_never_looks_finished(page, portrait, slow, tmp_path):
    upload(page, portrait)
    open_tab(page, "Flow")
    says(page, "#mw-flow", "portrait.mp4")
    slow(0.2)
    page.get_by_label("Show occlusions in red").check()
    for frames in (3, 4, 3):
        shorten(page, frames)
        page.wait_for_timeout(300)
    for _ in range(30):
        assert "midway-hub" not in words_of(page, "flow")
        assert page.locator("#mw-flow-cancel").is_visible()
        page.wait_for_timeout(100)
    page.screenshot(path=tmp_path / "computing.png", full_page=True)
    slow(0)
    says(page, "#mw-flow", "Frames 0 to 2.")
    assert "--bidirectional" in words_of(page, "flow")
    assert not page.locator("#mw-flow-cancel").is_visible()
    page.screenshot(path=tmp_path / "flow.png", full_page=True)


# -- long computations -------------------------------------------------------------------------------------------------

KINDS = ("overview", "flow", "features", "tracks", "correspondence")
PROGRESS = ".progress-level-inner, .progress-text"


@pytest.fixture
def slow(server):
    """Make every layer that the server goes through take so many seconds."""
    wait = server[1] / "seconds"
    yield lambda seconds: wait.write_text(str(seconds))
    wait.unlink(missing_ok=True)


@pytest.fixture
def passes(server):
    """How many layers the server has gone through since layers are slow."""
    done = server[1] / "passes"
    return lambda: done.stat().st_size if done.exists() else 0


def begin(page, kind, passes):
    """Start a computation: by opening its tab, or, for the overview that is there at once, by another frame."""
    before = passes()
    open_tab(page, kind.capitalize())
    if kind == "overview":
        slide(page)
    elif page.locator(f"#mw-{kind}").locator(RESULT).count():
        page.click(f"#mw-{kind}-run")
    page.locator(f"#mw-{kind}").locator(PROGRESS).first.wait_for()
    deadline = time.monotonic() + 60
    while passes() == before:
        assert time.monotonic() < deadline, "it does not begin"
        time.sleep(0.2)


def goes_on(passes):
    before = passes()
    time.sleep(1)
    return passes() > before


def ends(passes):
    deadline = time.monotonic() + 30
    while goes_on(passes):
        assert time.monotonic() < deadline, "it is still being computed"


@pytest.mark.parametrize("kind", KINDS)
def test_long_work_shows_progress_and_cancel_really_ends_it(page, slow, passes, kind):
    slow(0.05)
    begin(page, kind, passes)
    page.click(f"#mw-{kind}-cancel")
    says(page, f"#mw-{kind}", "Cancelled.")
    ends(passes)
    slow(0)
    page.click(f"#mw-{kind}-run")
    page.locator(f"#mw-{kind}").locator(RESULT).first.wait_for()


@pytest.mark.parametrize("later", [["second.mp4"], ["a.png", "b.png"]])
def test_later_upload_opens(page, server, slow, passes, video, picture, later):
    open_tab(page, "Segmentation")
    says(page, "#mw-segmentation", "does not segment")
    slow(1)
    before = passes()
    page.set_input_files("#mw-upload input[type=file]", video("first.mp4"))
    deadline = time.monotonic() + 60
    while passes() == before:
        assert time.monotonic() < deadline, "it is not being opened"
        page.wait_for_timeout(200)
    spoken = page.locator("body").aria_snapshot()

    page.set_input_files(
        "#mw-upload input[type=file]", [(video if ".mp4" in name else picture)(name) for name in later]
    )
    page.wait_for_timeout(2000)
    slow(0)
    playwright.expect(page.locator("#mw-film")).to_contain_text(later[-1], timeout=60_000)
    ends(passes)
    assert "first.mp4" not in page.inner_text("body")
    assert not page.locator("#mw-trouble [role=alert], .toast-body").count()
    assert len([*server[1].rglob("upload_*")]) == (later == ["second.mp4"])
    assert "common." not in spoken


def test_later_model_is_used(page):
    open_tab(page, "Segmentation")
    for name in ("midway_pico_fast", "midway_pico_untrained"):
        load(page, name)
    says(page, "#mw-segmentation", "midway_pico_untrained")
    page.wait_for_timeout(2000)
    assert page.get_by_label("Model (licence)").input_value().startswith("midway_pico_untrained")


def test_start_frame_is_redrawn_while_another_tab_computes(page, slow, passes):
    open_tab(page, "Tracks")
    shorten(page, 2)
    click_at(page, "tracks", 0.5, 0.5)
    says(page, "#mw-tracks", "of 1.")
    open_tab(page, "Overview")
    says(page, "#mw-overview", "Frames 30 to 31")
    slow(1)
    begin(page, "overview", passes)
    open_tab(page, "Tracks")
    playwright.expect(page.locator("#mw-tracks-source .mw-warn")).to_contain_text("frame 30", timeout=30_000)
    playwright.expect(page.locator("#mw-tracks-source")).to_contain_text("Frame 31")


def test_screen_readers_get_no_translation_keys(page):
    for name in page.get_by_role("tab").all_inner_texts():
        open_tab(page, name)
        spoken = page.locator("body").aria_snapshot()
        assert re.findall(r'(?:button|link|textbox|slider) "[a-z_]+\.[a-z_.]+"', spoken) == []


def test_of_many_points_the_newest_is_shown(page, slow, passes):
    open_tab(page, "Correspondence")
    says(page, "#mw-correspondence", "peak at")
    slow(0.02)
    for x in (0.2, 0.3, 0.4, 0.5, 0.6, 0.7):
        click_at(page, "correspondence", x, 0.5)
        time.sleep(0.1)
    slow(0)
    ends(passes)
    page.wait_for_function("document.querySelector('#mw-correspondence').innerText.match(/peak at 4\\d\\d,/)")


def test_what_other_visitors_do_does_not_wait_for_long_work(page, browser, server, slow, passes):
    slow(0.05)
    for kind in ("tracks", "flow", "features", "correspondence"):
        begin(page, kind, passes)
    visitor = browser.new_page()
    visitor.set_default_timeout(20_000)
    visitor.goto(server[0])
    plays(visitor, "#mw-overview")
    slide(visitor)
    open_tab(visitor, "Correspondence")
    says(visitor, "#mw-correspondence-source", "Frame")
    assert goes_on(passes)
    visitor.close()
    page.goto("about:blank")
    ends(passes)


def progress_of(page, kind, at_least):
    """Wait until a progress bar has reached a number of steps, and return the number that it shows."""
    steps = f"document.querySelector('#mw-{kind}').innerText.match(/(\\d+)\\/\\d+/)?.[1]"
    return int(page.wait_for_function(f"(steps => steps >= {at_least} && steps)({steps})").json_value())


def test_work_continues_behind_another_tab(page, server, slow, passes, tmp_path):
    shorten(page, 20)
    slow(0.002)
    begin(page, "flow", passes)
    before = progress_of(page, "flow", 1)
    (folder,) = server[1].rglob("flow_*")
    open_tab(page, "Segmentation")
    says(page, "#mw-segmentation", "does not segment")
    open_tab(page, "Flow")
    assert progress_of(page, "flow", 0) >= before
    page.screenshot(path=tmp_path / "continued.png")

    open_tab(page, "Segmentation")
    slow(0)
    deadline = time.monotonic() + PATIENCE / 1000
    while not (folder / "flow.npy").exists():
        assert time.monotonic() < deadline, "it does not finish behind the other tab"
        time.sleep(0.2)
    open_tab(page, "Flow")
    assert folder.name in page.get_attribute("#mw-flow video", "src")
    plays(page, "#mw-flow")


def test_cancelled_work_stays_cancelled(page, slow, passes):
    slow(0.05)
    begin(page, "flow", passes)
    page.click("#mw-flow-cancel")
    says(page, "#mw-flow", "Cancelled.")
    open_tab(page, "Segmentation")
    says(page, "#mw-segmentation", "does not segment")
    ends(passes)
    open_tab(page, "Flow")
    page.wait_for_timeout(2000)
    assert not goes_on(passes)
    assert "Cancelled." in words_of(page, "flow")


def test_hidden_work_blocks_no_open_tab(page, browser, server, slow, passes):
    shorten(page, 200)
    slow(0.005)
    hidden = ("flow", "tracks", "latents", "overview")
    for kind in hidden:
        open_tab(page, kind.capitalize())
        page.locator(f"#mw-{kind} .mw-computing").wait_for(state="attached")
    open_tab(page, "Features")
    page.wait_for_selector("#mw-features img")

    with browser.new_page() as visitor:
        visitor.set_default_timeout(PATIENCE)
        visitor.goto(server[0])
        plays(visitor, "#mw-overview")
        open_tab(visitor, "Features")
        visitor.wait_for_selector("#mw-features img")
    for kind in hidden:
        open_tab(page, kind.capitalize())
        assert page.locator(f"#mw-{kind} .mw-computing").count()
    page.goto("about:blank")
    ends(passes)


@pytest.mark.parametrize("kind", ["flow", "features", "tracks"])
@pytest.mark.parametrize("leave", [lambda page: page.close(), lambda page: page.goto("about:blank")])
def test_work_ends_when_its_browser_is_gone(browser, server, slow, passes, kind, leave):
    page = browser.new_page()
    page.set_default_timeout(PATIENCE)
    page.goto(server[0])
    page.wait_for_selector("#mw-overview video")
    slow(0.05)
    begin(page, kind, passes)
    leave(page)
    ends(passes)
    assert list(server[1].rglob("tracks_*")) == []
    page.close()


def test_another_frame_ends_the_work_and_starts_it_anew(page, slow, passes):
    open_tab(page, "Tracks")
    shorten(page, 4)
    says(page, "#mw-tracks", "over 4 frames")
    first = page.get_attribute("#mw-tracks video", "src")
    slow(0.05)
    begin(page, "tracks", passes)
    slide(page)
    slow(0)
    film = "document.querySelector('#mw-tracks video')?.getAttribute('src')"
    page.wait_for_function(f"before => ![before, undefined, null].includes({film})", arg=first)
    ends(passes)


def test_stopping_the_server_ends_work_and_deletes_every_file(browser, tmp_path):
    with serving(tmp_path) as (address, _):
        page = browser.new_page()
        page.set_default_timeout(PATIENCE)
        page.goto(address)
        page.wait_for_selector("#mw-overview video")
        (tmp_path / "seconds").write_text("0.05")
        done = tmp_path / "passes"
        begin(page, "tracks", lambda: done.stat().st_size if done.exists() else 0)
        stopped = time.monotonic()
    assert time.monotonic() - stopped < 30  # tracks would continue for minutes
    page.close()


@pytest.mark.parametrize(("scheme", "width"), [("light", 1280), ("dark", 1280), ("light", 390)])
def test_every_tab_is_shown_in_full_width_and_every_picture_is_described(server, browser, tmp_path, scheme, width):
    page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
    page.set_default_timeout(PATIENCE)
    page.goto(server[0])
    for kind in KINDS:
        open_tab(page, kind.capitalize())
        page.locator(f"#mw-{kind}").locator(RESULT).first.wait_for()
        shot = tmp_path / f"{scheme}_{width}_{kind}.png"
        page.screenshot(path=shot, full_page=True)
        assert shot.stat().st_size > 20_000
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.evaluate("[...document.images].filter(image => !image.alt && image.offsetParent).length") == 0
    background = page.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (sum(json.loads(re.sub(r"rgba?\((.*)\)", r"[\1]", background))[:3]) < 200) is (scheme == "dark")
    page.close()
