"""The results that the web app shows and offers for download."""

import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from urllib.parse import unquote

import numpy as np
import pytest
import torch
from app_frames import SIZE, make_frames, seconds_of_sound, textures, write_calm_video
from PIL import Image
from tiny_networks import make_deep_net, make_minimal_net

import midway_hub as mh
from midway_hub._utils.progress import no_progress
from midway_hub.app import excerpts, figures, results, selection
from midway_hub.app.capabilities import has_real_classes
from midway_hub.app.clips import VideoClip
from midway_hub.app.session import Model, Session, TabState
from midway_hub.app.work import StoppedError, stoppable
from midway_hub.media.flow import flow_wheel
from midway_hub.media.labels import read_label_map
from midway_hub.registry import TOY_MODEL
from midway_hub.tracking.points.tracks import Tracks

pytestmark = pytest.mark.usefixtures("small_inputs")


@pytest.fixture
def with_heads(session):
    flow = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 8}
    classes = {"classes": ("road", "<sky>"), "palette": ((128, 64, 128), (70, 130, 180))}
    session.use(Model("/some/folder", make_minimal_net(flow_head=flow, segmentation_head=classes)))
    return session


def films(session):
    """Number of frames of the videos that were written."""
    return {path.name: len(VideoClip(path, "film")) for path in session.uploads.folder.rglob("*.mp4")}


def downloads(html):
    """The files that a result links to, by name."""
    links = re.findall(r'href="gradio_api/file=([^"]+)" download="([^"]+)"', html)
    return {name: Path(unquote(url)) for url, name in links}


@pytest.mark.whole
@pytest.mark.parametrize("occlusion", [False, True])
def test_flow_is_a_moving_picture_of_neighbouring_frames(with_heads, occlusion):
    html = results.flow(with_heads, no_progress, results.HEAD, occlusion)
    assert "autoplay" in html
    assert np.load(downloads(html)["flow.npy"]).shape == (9, SIZE[1], SIZE[0], 2)
    assert films(with_heads) == {"flow.mp4": 9}


def test_occlusions_are_marked_in_red(pico):
    frames = [Image.fromarray(frame) for frame in textures([0, 12])]
    result = mh.flow(frames, model=pico, bidirectional=True)
    hidden = result.occluded
    (plain,), _ = figures.draw_flow(replace(result, occluded=None))
    (marked,), _ = figures.draw_flow(result)
    assert hidden[0, :, :8].mean() > 0.9  # what leaves the frame on the left
    red = (marked[:, :384] == (255, 60, 60)).all(axis=2)  # the frame, three times as large
    assert np.array_equal(red[::3, ::3], hidden[0])
    assert 0 < red.mean() < 0.5
    assert np.array_equal(plain[:, :384][~red], marked[:, :384][~red])


@pytest.mark.parametrize(("size", "zoom"), [((320, 180), 2), ((96, 64), 4), ((120, 212), 2), ((320, 240), 1)])
def test_flow_of_any_size_has_a_colour_wheel(pico, size, zoom):
    width, height = size
    result = mh.flow([Image.fromarray(frame) for frame in make_frames(2, size)], model=pico, size=64)
    (image,), words = figures.draw_flow(replace(result, flow=np.full_like(result.flow, (3, 0))))
    wheel = np.asarray(flow_wheel(3, size=round(0.3 * zoom * min(size))))
    top = (zoom * height - len(wheel)) // 2
    assert np.array_equal(image[top : top + len(wheel), 2 * zoom * width :], wheel)
    assert f"3 px of motion or more, at {width}×{height}" in words


def test_flow_without_a_head_names_models_that_have_one_and_is_read_off_the_correspondence(session, tiny_net):
    session.use(Model("/some/folder", tiny_net))
    with pytest.raises(ValueError, match=rf"/some/folder has no flow head. .*{TOY_MODEL}"):
        results.flow(session, no_progress, results.HEAD, False)
    assert results.flow(session, no_progress, results.COARSE, False).count("<img") == 1


def test_flow_of_dis_needs_no_flow_head(session, tiny_net):
    pytest.importorskip("cv2", reason="DIS needs the extra `peers`")
    session.use(Model("/some/folder", tiny_net))
    html = results.flow(session, no_progress, results.DIS, False)
    assert "<video" in html
    assert f"Model: {results.DIS}." in html


def test_unreliable_flow_is_reported_and_does_not_set_the_colours(pico):
    flows = np.stack([np.full((64, 96, 2), (speed, 0), np.float32) for speed in (3, 50)])
    frames = [Image.fromarray(frame) for frame in make_frames(3)]
    _, words = figures.draw_flow(replace(mh.flow(frames, model=pico), flow=flows, reliable=np.array([True, False])))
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
    assert has_real_classes(with_heads.model.net)
    assert not has_real_classes(pico)


@pytest.mark.parametrize("levels", [(8, 5, 2), (9, 3), (1,)])
def test_correspondence_shows_the_chosen_level(session, levels):
    session.use(Model("/some/folder", make_deep_net(levels=levels)))
    for chosen, shown in [(None, levels[-1]), *zip(levels[:-1], levels, strict=False), (7, levels[-1])]:
        session.choose_level(chosen)
        html = results.correspondence(session, no_progress)
        assert re.findall(r"<figcaption[^>]*>([^:]*)", html) == [f"Frame 1, level {shown}"]
        assert re.search(r"peak at \d+, \d+", html)
        assert f"--level {shown} " in html


def test_correspondence_uses_the_clips_pixels(session, monkeypatch):
    monkeypatch.setattr(excerpts, "PREVIEW_SIDE", 32)
    session.put_place((0.9, 0.8))
    html = results.correspondence(session, no_progress)
    query, at, peak, moved = (
        np.array(re.findall(rf"{words} ([+-]?\d+), ?([+-]?\d+)", html)[-1], int)
        for words in ("query at", "--at", "peak at", "moved")
    )
    assert query == pytest.approx(np.multiply(SIZE, (0.9, 0.8)), abs=8)
    assert (at.tolist(), peak.tolist()) == (query.tolist(), (query + moved).tolist())


@pytest.mark.parametrize(("size", "patch"), [((96, 64), 16), ((480, 320), 80), ((160, 240), 40)])
def test_results_on_patches_name_their_size(session, tiny_net, picture, size, patch):
    session.use(Model("/some/folder", tiny_net))  # patches of 16 pixels, in inputs of 64
    session.open_uploaded([picture("a.png", size), picture("b.png", size)], no_progress)
    (caption,) = re.findall(r"<figcaption[^>]*>([^<]*)", results.correspondence(session, no_progress))
    assert f"rounded to patches of {patch} pixels" in caption
    assert f"patch of {patch} pixels" in results.flow(session, no_progress, results.COARSE, False)


def test_features_cover_the_number_of_frames(with_heads):
    html = results.features(with_heads, no_progress, 2, 4)
    assert re.findall(r"<figcaption[^>]*>([\d.]+ s), features", html) == ["0.00 s", "0.30 s"]


def test_labels_have_the_original_size(with_heads):
    with_heads.clip.size = (48, 32)
    files = downloads(results.segmentation(with_heads, no_progress, 0.6, names=["road"]))
    assert {Image.open(files[name]).size for name in ("labels.png", "cutout.png")} == {SIZE}


def test_page_says_what_was_reduced(with_heads, monkeypatch):
    monkeypatch.setattr(excerpts, "PREVIEW_SIDE", 32)
    with_heads.choose_frames(0, 2)
    html = results.flow(with_heads, no_progress, results.HEAD, False, 3)
    assert all(fact in html for fact in ("96×64 to 48×32", "steps of 2", "one in 2 frames"))
    assert "whole clip" not in html


def test_features_of_every_frame_asked_for_are_shown_beside_it(with_heads):
    html = results.features(with_heads, no_progress, 3)
    assert re.findall(r"<figcaption[^>]*>([\d.]+ s), features", html) == ["0.00 s", "0.40 s", "0.90 s"]


@pytest.mark.parametrize("method", [None, "similarity", "dynamics"])
def test_tracks_become_a_video_that_leaves_with_the_session(with_heads, method):
    with_heads.choose_frames(2, 1)
    with_heads.points.change(((0.5, 0.5),))
    by = {None: None, "similarity": results.BY_FEATURES, "dynamics": results.BY_DYNAMICS}[method]
    html = results.tracks(with_heads, no_progress, by, 4)
    assert Tracks.load(downloads(html)["tracks.csv"]).positions.shape == (4, 1, 2)
    assert films(with_heads) == {"tracks.mp4": 4}
    with_heads.uploads.clear()
    assert films(with_heads) == {}


def test_points_are_chosen_where_none_were_clicked(with_heads):
    assert re.search(r"at the end: \d+ of [1-9]", results.tracks(with_heads, no_progress, None, 2))


def test_downloaded_tracks_are_in_pixels_and_frames_of_the_original_video(with_heads, monkeypatch):
    monkeypatch.setattr(excerpts, "PREVIEW_SIDE", 32)
    with_heads.choose_frames(3, 2)
    with_heads.points.change(((0.75, 0.25),))
    table = downloads(results.tracks(with_heads, no_progress, None, 3))["tracks.csv"]
    tracks = Tracks.load(table)
    assert tracks.frames.tolist() == [3, 5, 7]
    assert tracks.positions[0, 0].tolist() == pytest.approx([71.5, 15.5])
    assert table.read_text().splitlines()[1].startswith("3,0.3,")


def test_a_result_is_computed_again_after_its_files_went_with_an_upload(session, video):
    sample = session.clip
    session.shown["flow"] = TabState(session.key, is_settled=True)
    session.open_uploaded([video("one.mp4")], no_progress)
    session.open_bundled(sample)
    assert session.shown == {}


def compute(kind, session, progress):
    options = {"flow": (results.HEAD, False), "coarse": (results.COARSE, False), "segmentation": (0.6,)}
    options |= {"features": (3,), "tracks": (results.BY_DYNAMICS, 4), "motion": (3,)}
    return getattr(results, "flow" if kind == "coarse" else kind)(session, progress, *options.get(kind, ()))


@pytest.mark.parametrize(
    ("detail", "names", "expected"),
    [
        (results.GROUPS, [], ["ground", "air"]),
        (results.ALL_CLASSES, [], ["road", "grass", "sky"]),
        (results.ALL_CLASSES, ["air", "of another model", "road"], ["air", "road", "other"]),
    ],
)
def test_classes_can_be_chosen(session, detail, names, expected):
    colours = ((1, 1, 1), (2, 2, 2), (3, 3, 3))
    head = {"classes": ("ground", "air"), "palette": colours[:2], "fine_groups": (0, 0, 1)}
    head |= {"fine_classes": ("road", "grass", "sky"), "fine_palette": colours}
    session.use(Model("/some/folder", make_minimal_net(segmentation_head=head)))
    with np.load(downloads(results.segmentation(session, no_progress, 0.6, detail, names))["labels.npz"]) as stored:
        assert stored["names"].tolist() == expected


@pytest.mark.whole
def test_length_sets_the_number_of_frames(with_heads):
    results.overview(with_heads, no_progress, 4)
    results.flow(with_heads, no_progress, results.HEAD, False, 5)
    assert films(with_heads) == {"overview.mp4": 3, "flow.mp4": 4}


@pytest.mark.whole
@pytest.mark.parametrize(("length", "expected"), [(2, {"latents.npy"}), (4, {"latents.npy", "trajectories.png"})])
def test_latents_are_those_of_the_task(session, pico, length, expected):
    files = downloads(results.motion(session, no_progress, length))
    assert set(files) == expected
    assert np.allclose(
        np.load(files["latents.npy"]), mh.motion(session.clip.path, end=length, model=pico, size=64), atol=1e-4
    )


def test_commands_have_the_settings_of_the_page(with_heads):
    with_heads.choose_frames(3, 2)
    assert "--every 2 --start 1 --query-frame 3 --backward" in results.tracks(with_heads, no_progress, None, 2)
    assert re.search(r"--opacity 0.3 --size \d+ --every 2", results.segmentation(with_heads, no_progress, 0.3))
    assert "--every 2" in results.features(with_heads, no_progress, 2)


def test_model_without_classes_says_so(session):
    assert "Choose midway_dinov2_v3" in results.segmentation(session, no_progress, 0.6)


KINDS = ("overview", "correspondence", "flow", "coarse", "segmentation", "features", "tracks", "motion")


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("kind", KINDS)
def test_every_result_reports_progress_names_its_model_and_can_be_downloaded(with_heads, kind):
    told = []
    with_heads.choose_frames(7, 1)
    html = compute(kind, with_heads, lambda *step: told.append(step))
    assert told
    assert all(done <= total for _, done, total in told)
    assert "Model: /some/folder." in html
    assert ("--model /some/folder" in html) == (kind != "coarse")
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


@pytest.mark.whole
def test_two_users_responses_at_once_are_what_each_would_see_alone(pico, uploads, video):
    stoppable(pico)
    sessions = [Session(VideoClip(video(f"{n}.mp4"), "clip"), Model(TOY_MODEL, pico), uploads) for n in (0, 1)]
    sessions[1].choose_frames(0, 3)

    def responses(session):
        return mh.perturb(*session.clip.frames([session.source, session.target]), at=(20, 30), model=pico).heatmaps

    alone = [*map(responses, sessions)]
    with ThreadPoolExecutor(2) as users:
        together = list(users.map(lambda session: [responses(session) for _ in range(4)], sessions))
    for one, many in zip(alone, together, strict=True):
        for seen in many:
            np.testing.assert_allclose(seen, one, rtol=0, atol=1e-5)


def select(session, *positions):
    frame = next(session.clip.originals([session.source]))
    session.selection = selection.Selection(frame, torch.device("cpu"), offline=True)
    for position in positions:
        session.selection.click((position, position), selection.NEW_OBJECT)


def test_objects_follow_the_clicks_of_the_start_frame(with_heads, squares):
    session = with_heads
    assert not downloads(results.objects(session, no_progress, 2))
    session.clip.size = (48, 32)
    frame = next(session.clip.originals([session.source]))
    session.selection = selection.Selection(frame, torch.device("cpu"), offline=True)
    new, add, remove = selection.NEW_OBJECT, selection.ADD_PART, selection.REMOVE_PART
    for position, action in ((0.1, new), (0.3, add), (0.5, new), (0.7, add), (0.5, remove)):
        session.selection.click((position, position), action)
    assert (np.asarray(session.selection.draw()) != np.asarray(frame)).any(2).sum() == 192

    rows = downloads(results.objects(session, no_progress, 2))["boxes.csv"].read_text(encoding="utf-8").splitlines()
    assert [row.split(",")[-1] for row in rows[:3]] == ["area", "128", "64"]
    assert films(session) == {"objects.mp4": 2}
    cutout = VideoClip(*session.uploads.folder.rglob("cutout.webm"), "cut-out")
    assert (len(cutout), cutout.original_size) == (2, SIZE)
    session.choose_frames(session.source + 1, 1)
    assert session.selection is None


def test_an_object_is_selected_once(session, squares):
    select(session, 0.1, 0.3, 0.5, 0.7)
    for position, number in ((0.1, 1), (0.11, 1), (0.7, 4)):
        with pytest.raises(ValueError, match=f"object {number}"):
            session.selection.click((position, position), selection.NEW_OBJECT)
    assert len(session.objects) == 4


def test_cutout_of_a_calm_clip_has_sound(session, squares, tmp_path):
    session.open_uploaded([write_calm_video(tmp_path / "calm.mp4")], no_progress)
    assert session.gap == 2
    select(session, 0.5)
    html = results.objects(session, no_progress, 3)
    assert seconds_of_sound(downloads(html)["cutout.webm"]) == pytest.approx(0.6, abs=0.05)


@pytest.mark.parametrize(("hidden", "last"), [([], None), ([1], None), ([1, 2], 0), ([2], 1)])
def test_a_lost_object_is_named(session, squares, monkeypatch, hidden, last):
    def label(tracker, scene):
        labels = np.zeros(SIZE[::-1], np.uint8)
        labels[:8] = 1
        labels[-8:] = 0 if tracker._number in hidden else 2
        return labels, np.zeros_like(labels)

    monkeypatch.setattr(mh.ObjectTracker, "_label", label)
    select(session, 0.1, 0.5)
    html = results.objects(session, no_progress, 3)
    lost = [] if last is None else [("2", str(last))]
    assert re.findall(r"Object (\d) was lost after frame (\d)", html) == lost
    assert f"{2 - len(lost)} of 2" in html
    assert ("--box" in html) == bool(lost)
