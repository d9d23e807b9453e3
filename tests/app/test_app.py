"""What the web app does, without a browser: clips, pairs, uploads, sessions, and what the command refuses."""

import os
import re
import socket
import threading
import types
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import unquote

import av
import numpy as np
import pytest
import torch
from commands import run_cli
from PIL import Image
from tiny_networks import make_deep_net, make_tiny_net

from midway_hub import api
from midway_hub._device_lock import device_lock
from midway_hub.analysis.tracks import Tracks
from midway_hub.app import figures, results, server
from midway_hub.app.clips import Clip, FramePair, Limits, Uploads, VideoClip
from midway_hub.app.figures import Pair, choose_moment, film_numbers
from midway_hub.app.session import UPLOAD, Model, Models, Session, Sessions, StoppedError, Works, stoppable
from midway_hub.apply.writing import no_progress
from midway_hub.media.labels import read_label_map
from midway_hub.media.video.writer import write_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import DEFAULT_MODEL, FLOW_MODEL

SIZE = (96, 64)


def make_frames(count, size=SIZE):
    steps = np.linspace(0, 255, size[0])[None, :, None]
    return [np.broadcast_to((steps + 20 * n) % 256, (size[1], size[0], 3)).astype(np.uint8) for n in range(count)]


@pytest.fixture
def video(tmp_path):
    """A new video file of 10 frames, 1 second."""

    def make(name="clip.mp4", count=10, size=SIZE):
        write_video(tmp_path / "made.mp4", make_frames(count, size), fps=10)
        return (tmp_path / "made.mp4").rename(tmp_path / name)

    return make


@pytest.fixture
def picture(tmp_path):
    def make(name, size=SIZE):
        Image.fromarray(make_frames(1, size)[0]).save(tmp_path / name)
        return tmp_path / name

    return make


@pytest.fixture
def uploads(tmp_path):
    return Uploads(tmp_path / "kept", Limits(megabytes=1, seconds=5))


@pytest.fixture(scope="module")
def pico():
    return MidwayNetwork.from_pretrained(DEFAULT_MODEL)


@pytest.fixture(autouse=True)
def _small(monkeypatch):
    """The network sees frames of 64 pixels, so that heatmaps are quick."""
    monkeypatch.setattr(figures, "INPUT_SIDE", 64)


@pytest.fixture
def session(video, uploads, pico):
    return Session(VideoClip(video("bundled.mp4"), "bundled"), Model(DEFAULT_MODEL, pico), uploads)


def noise_pair(net, size, seed=0):
    pixels = np.random.default_rng(seed).integers(0, 256, (2, size[1], size[0], 3), dtype=np.uint8)
    return Pair(net, [Image.fromarray(frame) for frame in pixels])


# -- clips and pairs -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("own", "size"), [((3840, 2160), (1280, 720)), ((640, 360), (640, 360))])
def test_large_frames_are_reduced_and_small_ones_kept(own, size):
    assert Clip("film", (0.0, 1.0), own).size == size


def test_a_clip_streams_what_it_reads(video):
    clip = VideoClip(video(), "clip")
    streamed = [np.asarray(frame) for frame in clip.frames(range(2, 7, 2))]
    assert np.array_equal(streamed, [np.asarray(frame) for frame in clip.frames([2, 4, 6])])


def textures(shifts, size=(96, 128)):
    """Frames of a texture at some places, x in pixels."""
    noise = np.random.default_rng(0).integers(0, 255, (12, 80, 3), dtype=np.uint8)
    picture = np.asarray(Image.fromarray(noise).resize((640, size[0]), Image.Resampling.BICUBIC))
    return [picture[:, 200 + x : 200 + x + size[1]] for x in shifts]


@pytest.mark.parametrize(("speed", "gap", "far"), [(8, 1, (3, 3)), (0, 2, (4, 4))])
def test_neighbouring_frames_are_shown_unless_motion_is_too_slow_to_see(pico, tmp_path, speed, gap, far):
    write_video(tmp_path / "clip.mp4", textures([speed * n for n in range(30)]), fps=10)
    clip = VideoClip(tmp_path / "clip.mp4", "clip")
    choose_moment(pico, clip)
    assert clip.gap == gap
    assert far[0] <= clip.far <= far[1]
    assert clip.source + clip.far < len(clip)


def test_the_part_that_is_shown_moves_and_has_no_cut(tmp_path):
    still, moving = textures([0] * 30), textures(range(0, 90, 3))
    write_video(tmp_path / "clip.mp4", [*(255 - frame for frame in still), *moving], fps=10)
    assert 30 <= VideoClip(tmp_path / "clip.mp4", "clip").liveliest(8) <= 52


def test_a_film_ends_with_its_clip():
    clip = Clip("clip", range(11), (64, 64))
    assert film_numbers(clip, 2, 1, 4) == range(2, 7)
    assert film_numbers(clip, 6, 2, 4) == range(6, 10, 2)
    assert film_numbers(clip, 8, 5, 4) == range(8, 10)


def test_corners_are_chosen_one_per_cell():
    picture = np.zeros((80, 80), dtype=np.uint8)
    for top, left in [(10, 10), (10, 60), (60, 20), (50, 60)]:
        picture[top : top + 8, left : left + 8] = 255
    found = figures.corners(Image.fromarray(picture), Image.fromarray(np.roll(picture, 1, axis=1)), grid=(2, 2))
    for (x, y), (top, left) in zip(found, [(10, 10), (10, 60), (60, 20), (50, 60)], strict=True):
        assert left - 4 <= 80 * x <= left + 12
        assert top - 4 <= 80 * y <= top + 12


@pytest.mark.parametrize("size", [(96, 64), (101, 67), (50, 90)])
def test_a_place_lies_in_the_box_of_its_patch(tiny_net, size):
    pair = noise_pair(tiny_net, size)
    for place in [(0.0, 0.0), (0.31, 0.77), (0.999, 0.999), (1.0, 1.0)]:
        ((left, top, right, bottom),) = pair.patches.boxes(pair.patches_at([place]))
        x, y = (min(max(0, share * side - 0.5), side - 1) for share, side in zip(place, size, strict=True))
        assert left - 1e-4 <= x <= right + 1e-4
        assert top - 1e-4 <= y <= bottom + 1e-4


@pytest.mark.parametrize("size", [(96, 64), (101, 67), (50, 90)])
def test_an_enlarged_heatmap_is_hottest_in_the_box_of_its_hottest_patch(tiny_net, size):
    pair = noise_pair(tiny_net, size)
    heat = torch.zeros(pair.motion.grid)
    heat[2, 1] = 1.0
    large = pair.in_pixels(heat)
    y, x = np.unravel_index(large.argmax(), large.shape)
    assert pair.patches_at([((x + 0.5) / size[0], (y + 0.5) / size[1])]) == [int(heat.argmax())]


def test_the_bundled_models_heatmap_peaks_where_it_was_touched_at_every_level(pico):
    pair = noise_pair(pico, (128, 64))
    places = [(0.2, 0.3), (0.8, 0.7)]
    responses = pair.responses(places)
    assert list(responses) == list(pico.config.levels)
    for maps in responses.values():
        assert maps.flatten(1).argmax(dim=1).tolist() == pair.patches_at(places)


def test_coarse_flow_is_in_pixels_of_the_frame(tiny_net, monkeypatch):
    pair = noise_pair(tiny_net, (192, 128))  # seen at 96×64: a patch is 32 pixels of the frame
    rows, columns = pair.motion.grid

    def one_to_the_right(net, motion, *, level, draws, progress):
        count = rows * columns
        maps = torch.full((count, rows, columns), -100.0)
        for token in range(count):
            progress(token * draws, count * draws)
            maps[token, token // columns, min(token % columns + 1, columns - 1)] = 100.0
        return maps

    monkeypatch.setattr(figures, "perturbation_heatmaps", one_to_the_right)
    seen = []
    flow = pair.coarse_flow(lambda *step: seen.append(step))
    assert flow.shape == (128, 192, 2)
    assert np.allclose(flow[:, :160], (32, 0))
    assert np.allclose(flow[:, 160:], 0)
    assert seen == [("heatmaps", 4 * token, 96) for token in range(24)]


# -- uploads -------------------------------------------------------------------------------------------------------


def test_a_video_is_taken_from_where_it_was(uploads, video):
    handed = video()
    clip, film = uploads.take([handed], no_progress)
    assert not handed.exists()
    assert len(clip) == 10
    assert film.suffix == ".mp4"
    assert uploads.folder in film.parents


def test_what_browsers_do_not_play_gets_a_copy_that_they_do(uploads, tmp_path):
    old = tmp_path / "old.avi"
    with av.open(str(old), "w") as container:
        stream = container.add_stream("mpeg4", rate=10)
        stream.width, stream.height, stream.pix_fmt = *SIZE, "yuv420p"
        for frame in make_frames(4):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame)))
        container.mux(stream.encode())
    seen = []
    clip, film = uploads.take([old], lambda *step: seen.append(step))
    assert film != clip.path
    with av.open(str(film)) as container:
        assert container.streams.video[0].codec_context.name == "h264"
    assert seen[-1] == ("converting for playback", 4, 4)


def test_no_served_file_keeps_an_ending_that_browsers_run(uploads, video):
    uploads.take([video("film.html")], no_progress)
    assert {path.suffix for path in uploads.folder.rglob("*") if path.is_file()} == {".mp4"}


def test_two_pictures_are_two_frames(uploads, picture):
    clip, film = uploads.take([picture("a.png"), picture("b.png")], no_progress)
    assert isinstance(clip, FramePair)
    assert clip.name == "a.png → b.png"
    assert film is None


@pytest.mark.parametrize(
    ("make", "says"),
    [
        (lambda v, p: [v(count=60)], r"clip.mp4 .* 6.0 s .* 5 s"),
        (lambda v, p: [p("a.png")], r"two images .* got a.png"),
        (lambda v, p: [v(), p("a.png")], r"got clip.mp4, a.png"),
        (lambda v, p: [p("a.png"), p("b.png", (64, 64))], r"a.png 96×64 and b.png 64×64"),
        (lambda v, p: [v(count=1)], r"clip.mp4 .* 1 frame"),
        (lambda v, p: [], r"got nothing"),
        (lambda v, p: [v(size=(500, 100))], r"500×100 .* 4:1"),
    ],
)
def test_what_does_not_fit_is_refused_and_deleted(uploads, video, picture, make, says):
    handed = make(video, picture)
    with pytest.raises(ValueError, match=says):
        uploads.take(handed, no_progress)
    assert not any(path.exists() for path in handed)
    assert list(uploads.folder.glob("*")) == []


def test_too_large_uploads_are_refused(uploads, tmp_path):
    large = tmp_path / "large.mp4"
    large.write_bytes(os.urandom(1_500_000))
    with pytest.raises(ValueError, match=r"large\.mp4: 2 MB .* 1 MB"):
        uploads.take([large], no_progress)


# -- sessions ------------------------------------------------------------------------------------------------------


def test_a_session_starts_as_its_clip_says(video, uploads, pico):
    clip = VideoClip(video("bundled.mp4"), "bundled")
    clip.source, clip.gap, clip.far = 3, 1, 4
    session = Session(clip, Model(DEFAULT_MODEL, pico), uploads)
    assert session.frames == (3, 1)
    assert session.pair()[1] == 7


def test_frames_beyond_the_clip_are_its_ends(session):
    session.choose_frames(99, 99)
    assert (session.source, session.pair()[1]) == (8, 9)
    session.choose_frames(-5, 0)
    assert (session.source, session.pair()[1]) == (0, 1)


def test_a_broken_upload_leaves_the_session_as_it_was(session, tmp_path):
    broken = tmp_path / "broken.mp4"
    broken.write_bytes(b"this is no video")
    before = session.clip
    with pytest.raises(RuntimeError, match=r"^broken\.mp4"):
        session.open_uploaded([broken], no_progress)
    assert session.clip is before
    assert session.pair()[0].frames[0].size == SIZE


def test_another_upload_deletes_the_one_before(session, video):
    session.open_uploaded([video("one.mp4")], no_progress)
    first = session.clip.path
    session.open_uploaded([video("two.mp4")], no_progress)
    assert not first.exists()
    assert session.clip.path.exists()
    assert len(list(session.clip.frames([0]))) == 1


def test_leaving_deletes_what_was_uploaded(video, pico, tmp_path):
    bundled = VideoClip(video("bundled.mp4"), "bundled")
    sessions = Sessions(bundled, lambda: Model(DEFAULT_MODEL, pico), tmp_path / "kept", Limits())
    for user in ("a", "b"):
        sessions.of(user).open_uploaded([video(f"{user}.mp4")], no_progress)
    kept = sessions.of("b").clip.path
    sessions.close("a")
    assert list((tmp_path / "kept").rglob("*.mp4")) == [kept]
    sessions.close("b")
    assert list((tmp_path / "kept").rglob("*")) == []
    assert bundled.path.exists()


def test_what_the_bundled_model_has_and_its_licence_are_told(session):
    assert session.model.warning is None
    assert session.model.facts["licence"] == "Apache-2.0"
    assert "flow head" in session.model.facts["parts"]


def test_an_untrained_model_is_called_so():
    name = "midway_pico_untrained"
    assert "untrained" in Model(name, MidwayNetwork.from_pretrained(name)).warning


def test_a_model_of_ones_own_has_no_known_licence(tiny_net):
    chosen = Model("/some/folder", tiny_net)
    assert chosen.warning is None
    assert "not in the registry" in chosen.facts["licence"]


# -- networks ------------------------------------------------------------------------------------------------------


@pytest.fixture
def loads(monkeypatch):
    """Names that were loaded; those of `slow` are loaded once its event is set."""
    found = types.SimpleNamespace(names=[], slow={})

    def load(name, **options):
        found.names.append(name)
        if name in found.slow:
            assert found.slow[name].wait(10)
        return torch.nn.Linear(1, 1)

    monkeypatch.setattr("midway_hub.app.session.MidwayNetwork.from_pretrained", load)
    return found


def test_nobody_waits_for_a_model_that_another_user_loads(loads):
    networks = Models("cpu")
    networks.load_default("first")
    loads.slow["large"] = threading.Event()
    with ThreadPoolExecutor(2) as others:
        waiting = [others.submit(networks.load, "large") for _ in range(2)]
        assert networks.load("first").name == "first"
        assert networks.load("small").name == "small"
        assert not any(one.done() for one in waiting)
        loads.slow["large"].set()
        assert waiting[0].result() is waiting[1].result()
    assert sorted(loads.names) == ["first", "large", "small"]


def test_a_model_that_could_not_be_loaded_is_tried_again(loads, monkeypatch):
    networks = Models("cpu")
    with monkeypatch.context() as broken:
        broken.setattr(networks, "_load", lambda name: (_ for _ in ()).throw(OSError("no such weights")))
        with pytest.raises(OSError, match="no such weights"):
            networks.load("mine")
    assert networks.load("mine").name == "mine"


def test_the_model_that_users_start_with_stays_whatever_else_is_used(loads):
    networks = Models("cpu")
    networks.load_default("first")
    for name in ("first", "a", "b", "c", "d", "first", "d", "c"):
        networks.load(name)
    assert loads.names == ["first", "a", "b", "c", "d"]


def test_without_its_encoder_the_default_model_gives_way_to_a_bundled_one_and_says_so(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    warnings = []
    networks = Models("cpu", offline=True)
    model = networks.load_default(None, warnings.append)
    assert model.name == FLOW_MODEL
    assert warnings == [model.warning]
    assert "midway_dinov2" in model.warning
    with pytest.raises(OSError, match="dinov2"):
        networks.load_default("midway_dinov2")


# -- long work -----------------------------------------------------------------------------------------------------


def test_the_newer_work_of_a_kind_ends_the_older_and_leaves_other_kinds_alone():
    works = Works()

    def overtaken():
        with works.begin("flow") as older, works.begin("flow") as newer:
            return older, newer

    with works.begin("tracks") as other:
        with pytest.raises(StoppedError):
            overtaken()
        assert not other.stopped
    assert works.stop("flow") is False


def test_the_end_of_the_older_work_leaves_the_newer_one_to_be_stopped():
    works, net = Works(), stoppable(torch.nn.Linear(1, 1))
    began = threading.Event()

    def go_on():
        with works.begin("flow"):
            began.set()
            while True:
                net(torch.zeros(1))

    with ThreadPoolExecutor(1) as another:
        older = another.submit(go_on)
        assert began.wait(10)
        begun = works.begin("flow")
        newer = begun.__enter__()
        assert isinstance(older.exception(10), StoppedError)
        assert not newer.stopped
        assert works.stop("flow") is True
        with pytest.raises(StoppedError):
            begun.__exit__(None, None, None)


@pytest.mark.parametrize("trouble", [FileNotFoundError("its file was deleted"), ValueError("of half a file"), None])
def test_stopped_work_is_told_as_such_whatever_came_of_it(trouble):
    works = Works()

    def go_wrong():
        with works.begin("tracks"):
            assert works.stop("tracks") is True
            if trouble:
                raise trouble

    with pytest.raises(StoppedError):
        go_wrong()


def test_trouble_of_work_that_was_not_stopped_stays_what_it_is():
    with pytest.raises(FileNotFoundError, match="no such clip"), Works().begin("tracks"):
        raise FileNotFoundError("no such clip")


def test_a_network_ends_between_layers_for_the_one_whose_work_was_stopped_alone():
    net, frames = stoppable(make_tiny_net()), torch.zeros(1, 3, 32, 32)

    def encode(another):
        with Works().begin("flow") as work:
            net.encode(frames)
            work.stop()
            assert another.submit(net.encode, frames).result() is not None
            net.encode(frames)
            pytest.fail("it continued")

    with ThreadPoolExecutor(1) as another, pytest.raises(StoppedError):
        encode(another)
    assert net.encode(frames) is not None


@pytest.mark.parametrize(
    "change",
    [
        lambda session, more: session.choose_frames(0, 1),
        lambda session, more: session.use(session.model),
        lambda session, more: session.open_uploaded([more], no_progress),
        lambda session, more: session.open_bundled(session.clip),
        lambda session, more: session.leave(),
    ],
)
def test_whatever_changes_what_is_looked_at_ends_what_is_computed_of_it(session, video, change):
    more = video("more.mp4")

    def compute():
        with session.work("tracks") as work:
            change(session, more)
            assert work.stopped

    with pytest.raises(StoppedError):
        compute()


@pytest.mark.parametrize("change", ["choose_frames", "use"])
def test_an_upload_goes_on_while_frames_and_model_are_chosen(session, video, change):
    def meanwhile(*_):
        session.choose_frames(0, 1) if change == "choose_frames" else session.use(session.model)

    with session.work(UPLOAD) as work:
        session.open_uploaded([video("one.mp4")], work.watched(meanwhile))
    assert session.clip.name == "one.mp4"


@pytest.mark.parametrize("end", [lambda session: session.open_bundled(session.clip), lambda session: session.leave()])
def test_an_upload_that_nobody_waits_for_any_more_leaves_no_file(session, video, end):
    before = session.clip
    with pytest.raises(StoppedError), session.work(UPLOAD) as work:
        session.open_uploaded([video("one.mp4")], lambda *_: (end(session), work.check()))
    assert session.clip is before
    assert list(session.uploads.folder.glob("**/*.mp4")) == []


def test_what_is_asked_for_after_its_user_has_left_is_not_begun(session):
    session.leave()
    with pytest.raises(StoppedError), session.work("tracks"):
        pytest.fail("it was begun")


# -- results -------------------------------------------------------------------------------------------------------


@pytest.fixture
def with_heads(session):
    flow = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 8}
    classes = {"classes": ("road", "<sky>"), "palette": ((128, 64, 128), (70, 130, 180))}
    session.use(Model("/some/folder", make_tiny_net(flow_head=flow, segmentation_head=classes)))
    return session


def films(session):
    """Number of frames of the videos that were written."""
    return {path.name: len(VideoClip(path, "film")) for path in session.uploads.folder.rglob("*.mp4")}


def downloads(html):
    """The files that a result links to, by name."""
    links = re.findall(r'href="gradio_api/file=([^"]+)" download="([^"]+)"', html)
    return {name: Path(unquote(url)) for url, name in links}


@pytest.mark.parametrize("occlusion", [False, True])
def test_flow_is_a_moving_picture_of_neighbouring_frames(with_heads, occlusion):
    html = results.flow(with_heads, no_progress, results.HEAD, occlusion)
    assert "autoplay" in html
    assert np.load(downloads(html)["flow.npy"]).shape == (9, SIZE[1], SIZE[0], 2)
    assert films(with_heads) == {"flow.mp4": 9}


def test_occlusions_are_marked_in_red(pico):
    frames = [Image.fromarray(frame) for frame in textures([0, 12])]
    result = api.flow(frames, model=pico)
    hidden = figures.occlusions(pico, frames, result.flow)
    (plain,), _ = figures.draw_flow(frames, result.flow, result.reliable)
    (marked,), _ = figures.draw_flow(frames, result.flow, result.reliable, hidden)
    assert hidden[0, :, :8].mean() > 0.9  # what leaves the frame on the left
    red = (marked[:, :128] == (255, 60, 60)).all(axis=2)
    assert 0 < red.mean() < 0.5
    assert np.array_equal(plain[:, :128][~red], marked[:, :128][~red])


def test_flow_without_a_head_names_models_that_have_one_and_is_read_off_the_correspondence(session, tiny_net):
    session.use(Model("/some/folder", tiny_net))
    with pytest.raises(ValueError, match=rf"/some/folder has no flow head. .*{DEFAULT_MODEL}"):
        results.flow(session, no_progress, results.HEAD, False)
    assert results.flow(session, no_progress, results.COARSE, False).count("<img") == 1


def test_flow_of_dis_needs_no_flow_head(session, tiny_net):
    pytest.importorskip("cv2", reason="DIS needs the extra `peers`")
    session.use(Model("/some/folder", tiny_net))
    html = results.flow(session, no_progress, results.DIS, False)
    assert "<video" in html
    assert f"Model: {results.DIS}." in html


def test_unreliable_flow_is_reported_and_does_not_set_the_colours():
    flows = np.stack([np.full((64, 96, 2), (speed, 0), np.float32) for speed in (3, 50)])
    frames = [Image.fromarray(frame) for frame in make_frames(3)]
    _, words = figures.draw_flow(frames, flows, np.array([True, False]))
    assert "1 of 2" in words
    assert " 3 px" in words


def test_classes_have_a_legend_of_shares(with_heads):
    html = results.segmentation(with_heads, no_progress, 0.6)
    assert html.count("<img") == 2
    shares = [int(share) for share in re.findall(r"</span>[^<]* (\d+)%</li>", html)]
    assert sum(shares) in (99, 100, 101)
    assert "<sky>" not in html
    files = downloads(html)
    with np.load(files["labels.npz"]) as stored:
        assert stored["names"].tolist() == ["road", "<sky>"]
        assert np.array_equal(stored["labels"], read_label_map(files["labels.png"]))


def test_only_classes_of_real_scenes_are_shown(session, with_heads, pico):
    assert with_heads.model.has_classes
    assert not Model(DEFAULT_MODEL, pico).has_classes


@pytest.mark.parametrize(
    ("levels", "named"),
    [
        ((8, 5, 2), ["level 8, coarse:", "level 5:", "level 2, fine:"]),
        ((9, 3), ["level 9, coarse:", "level 3, fine:"]),
        ((1,), ["level 1:"]),
    ],
)
def test_only_ends_of_several_levels_are_called_coarse_and_fine(session, levels, named):
    session.use(Model("/some/folder", make_deep_net(levels=levels)))
    html = results.correspondence(session, no_progress)
    assert all(words in html for words in named)
    assert ("coarse:" in html, "fine:" in html) == (len(levels) > 1, len(levels) > 1)


def test_features_of_every_frame_asked_for_are_shown_beside_it(with_heads):
    html = results.features(with_heads, no_progress, 3)
    assert re.findall(r"<figcaption[^>]*>([\d.]+ s), features", html) == ["0.00 s", "0.40 s", "0.90 s"]


@pytest.mark.parametrize("method", [None, "similarity", "dynamics"])
def test_tracks_become_a_video_that_leaves_with_the_session(with_heads, method):
    with_heads.choose_frames(2, 1)
    with_heads.points.append((0.5, 0.5))
    by = {None: None, "similarity": results.BY_FEATURES, "dynamics": results.BY_DYNAMICS}[method]
    html = results.tracks(with_heads, no_progress, by, 4)
    assert Tracks.load(downloads(html)["tracks.csv"]).positions.shape == (4, 1, 2)
    assert films(with_heads) == {"tracks.mp4": 4}
    with_heads.uploads.clear()
    assert films(with_heads) == {}


def test_points_are_chosen_where_none_were_clicked(with_heads):
    assert re.search(r"at the end: \d+ of [1-9]", results.tracks(with_heads, no_progress, None, 2))


def test_downloaded_tracks_are_in_pixels_and_frames_of_the_original_video(with_heads, monkeypatch):
    monkeypatch.setattr(figures, "FILM_SIDE", 32)
    with_heads.choose_frames(3, 2)
    with_heads.points.append((0.75, 0.25))
    table = downloads(results.tracks(with_heads, no_progress, None, 3))["tracks.csv"]
    tracks = Tracks.load(table)
    assert tracks.frames.tolist() == [3, 5, 7]
    assert tracks.positions[0, 0].tolist() == pytest.approx([71.5, 15.5])
    assert table.read_text().splitlines()[1].startswith("3,0.3,")


def test_a_result_is_computed_again_after_its_files_went_with_an_upload(session, video):
    sample = session.clip
    session.shown["flow"] = session.key
    session.open_uploaded([video("one.mp4")], no_progress)
    session.open_bundled(sample)
    assert session.shown == {}


def test_a_new_result_replaces_the_files_of_the_one_before_unless_it_fails(uploads):
    with uploads.result_folder("flow") as first:
        pass
    with pytest.raises(StoppedError), uploads.result_folder("flow"):
        raise StoppedError
    assert list(uploads.folder.iterdir()) == [first]
    with uploads.result_folder("flow") as second:
        pass
    assert list(uploads.folder.iterdir()) == [second]


def compute(kind, session, progress):
    options = {"flow": (results.HEAD, False), "coarse": (results.COARSE, False), "segmentation": (0.6,)}
    options |= {"features": (3,), "tracks": (results.BY_DYNAMICS, 4)}
    return getattr(results, "flow" if kind == "coarse" else kind)(session, progress, *options.get(kind, ()))


KINDS = ("overview", "correspondence", "flow", "coarse", "segmentation", "features", "tracks")


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("kind", KINDS)
def test_every_result_reports_progress_names_its_model_and_can_be_downloaded(with_heads, kind):
    told = []
    with_heads.choose_frames(7, 1)
    html = compute(kind, with_heads, lambda *step: told.append(step))
    assert told
    assert all(done <= total for _, done, total in told)
    assert "Model: /some/folder." in html
    files = set(downloads(html).values())
    assert files
    assert files == {path for path in with_heads.uploads.folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(("kind", "at"), [*((kind, 1) for kind in KINDS), ("flow", 2), ("features", 2), ("tracks", 2)])
def test_every_computation_ends_at_the_next_layer_and_leaves_no_file(with_heads, kind, at):
    net = stoppable(with_heads.model.net)
    told, passed = [], []
    for module in net.modules():
        module.register_forward_pre_hook(lambda *_: passed.append(len(told)))

    def stop(*step):
        told.append(step)
        if len(told) == at:
            with_heads.works.stop(kind)

    def begin():
        with with_heads.work(kind) as work:
            compute(kind, with_heads, work.watched(stop))
            pytest.fail("it continued to its end")

    with pytest.raises(StoppedError):
        begin()
    assert len(told) == at
    assert passed.count(at) <= 1
    assert list(with_heads.uploads.folder.glob("*")) == []


def test_two_users_responses_at_once_are_what_each_would_see_alone(pico, uploads, video):
    stoppable(pico)
    sessions = [Session(VideoClip(video(f"{n}.mp4"), "clip"), Model(DEFAULT_MODEL, pico), uploads) for n in (0, 1)]
    sessions[1].choose_frames(0, 3)
    alone = [session.pair()[0].responses([(0.3, 0.6)]) for session in sessions]
    with ThreadPoolExecutor(2) as users:
        together = list(
            users.map(lambda session: [session.pair()[0].responses([(0.3, 0.6)]) for _ in range(4)], sessions)
        )
    for one, many in zip(alone, together, strict=True):
        for seen in many:
            for level, heat in one.items():
                torch.testing.assert_close(seen[level], heat, rtol=0, atol=1e-5)


# -- starting ------------------------------------------------------------------------------------------------------


def test_without_gradio_the_command_names_the_extra(monkeypatch):
    monkeypatch.setattr(server.importlib.util, "find_spec", lambda name: None)
    result = run_cli("app", "--no-open")
    assert result.exit_code == 1
    assert "pip install '.[app]'" in result.stderr


def test_an_old_gradio_is_refused_with_what_to_install(monkeypatch):
    pytest.importorskip("gradio")
    monkeypatch.setattr(server, "MIN_GRADIO", "99.0")
    with pytest.raises(ImportError, match=r"needs Gradio 99\.0 or later, got .*pip install -U gradio"):
        server.need_gradio()


def test_a_port_that_is_taken_is_refused_at_once():
    pytest.importorskip("gradio")
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = run_cli("app", "--no-open", "--port", port)
    assert result.exit_code == 1
    assert f"cannot listen on 127.0.0.1:{port}" in result.stderr
    assert "--port" in result.stderr


@pytest.mark.parametrize("wrong", ["--max-mb", "--max-seconds"])
def test_limits_of_nothing_are_refused(wrong):
    result = run_cli("app", wrong, "0")
    assert result.exit_code == 1
    assert f"{wrong} must be above 0" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "alone"),
    [
        ([], True),
        (["--host", "localhost"], True),
        (["--host", "::1"], True),
        (["--host", "0.0.0.0"], False),
        (["--share"], False),
    ],
)
def test_only_users_of_this_machine_may_name_any_model(monkeypatch, arguments, alone):
    seen = types.SimpleNamespace()
    monkeypatch.setattr(server, "serve", lambda options, **rest: vars(seen).update(options=options, **rest))
    result = run_cli("app", *arguments)
    assert result.exit_code == 0, result.output
    assert seen.options.any_model is alone
    assert seen.share is ("--share" in arguments)


def test_an_uploaded_tiff_stack_is_a_clip_and_its_narrow_range_is_stretched(uploads, tmp_path):
    first, *rest = (Image.fromarray(frame[..., 0].astype(np.uint16) + 7000) for frame in make_frames(4))
    first.save(tmp_path / "stack.tif", save_all=True, append_images=rest)
    clip, film = uploads.take([tmp_path / "stack.tif"], no_progress)
    assert (len(clip), clip.stretched, film.suffix) == (4, True, ".mp4")
    assert np.ptp(np.asarray(next(clip.frames([2])))) > 250


@pytest.mark.parametrize(("device", "exclusive"), [("mps:0", True), ("cuda:0", False), ("cpu", False)])
def test_work_has_an_mps_device_to_itself(video, uploads, device, exclusive):
    model = Model("name", types.SimpleNamespace(device=torch.device(device)))
    session = Session(VideoClip(video(), "clip"), model, uploads)

    def lock_is_free():
        lock = device_lock("mps")
        if free := lock.acquire(blocking=False):
            lock.release()
        return free

    with ThreadPoolExecutor(1) as other_thread:
        with session.work("flow"):
            assert other_thread.submit(lock_is_free).result() != exclusive
        assert other_thread.submit(lock_is_free).result()
