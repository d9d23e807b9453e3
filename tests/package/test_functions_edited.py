"""Every video task, with its default checkpoint, on a real clip that is edited in each of the usual ways.

The files are lossless, so the answers have to agree more closely than those on a clip that was encoded again.
"""

from fractions import Fraction

import numpy as np
import pytest
from editing import (
    AFTER,
    BEFORE,
    FPS,
    black,
    fade_in,
    half_size_sample,
    join_shots,
    shown_pixel_aspect,
    to_and_fro,
    walking_man,
    with_bars,
    write_lossless,
)
from locations import REAL_DATA
from PIL import Image

import midway_hub as mh
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.shots import scan_frames

pytestmark = pytest.mark.whole

FRAMES = 7
HEIGHT, WIDTH = 136, 160
POINTS = np.mgrid[20:150:40, 20:130:35].reshape(2, -1).T
MAN = np.zeros((HEIGHT, WIDTH), bool)
MAN[:90, :35] = True
SMALL = {"size": 112, "progress": False}
TASKS = {
    "flow": lambda video, **prompts: mh.flow(video, progress=False),
    "segment": lambda video, **prompts: mh.segment(video, **SMALL),
    "segment_motion": lambda video, **prompts: mh.segment_motion(video, **SMALL),
    "propagate": lambda video, mask=MAN, start=0, **_: mh.propagate(video, mask, query_frame=start, **SMALL),
    "track": lambda video, points=POINTS, start=0, **_: mh.track(video, points, query_frame=start, **SMALL),
}
OPENINGS = {  # the frames before the clip
    "black opening": lambda shot: black(shot, 3),
    "fade from black": lambda shot: np.concatenate([black(shot, 1), fade_in(shot[0], 4)]),
    "no opening": lambda shot: shot[:0],
}
BARS = {"letterbox": (22, 0), "pillarbox": (0, 42), "no bars": (0, 0)}  # their thickness above and beside the clip


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    video = write_lossless(tmp_path_factory.mktemp("plain") / "plain.mkv", walking_man(FRAMES))
    return {task: run(video) for task, run in TASKS.items()}


def cuts(frames):
    return scan_frames(((number, number / FPS, frame) for number, frame in enumerate(frames)), max_gap=0.7).is_cut


# In CI, each task gets an opening and bars at once.
@pytest.mark.matrix
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize(
    ("opening", "bars"),
    [
        ("black opening", "letterbox"),
        ("fade from black", "pillarbox"),
        pytest.param("black opening", "no bars", marks=pytest.mark.slow),
        pytest.param("fade from black", "no bars", marks=pytest.mark.slow),
        pytest.param("no opening", "letterbox", marks=pytest.mark.slow),
        pytest.param("no opening", "pillarbox", marks=pytest.mark.slow),
    ],
)
def test_answers_are_as_without_the_edit(plain, tmp_path, task, opening, bars):
    make_opening = OPENINGS[opening]
    rows, columns = BARS[bars]
    shot = walking_man(FRAMES)
    start = len(make_opening(shot))
    frames = with_bars(np.concatenate([make_opening(shot), shot]), rows, columns)
    prompts = {"mask": with_bars(MAN[None], rows, columns)[0], "points": np.add(POINTS, (columns, rows))}
    result = TASKS[task](write_lossless(tmp_path / "edited.mkv", frames), start=start, **prompts)

    assert [origin.frame for origin in result.origins] == [*range(start + len(plain[task]))]
    np.testing.assert_array_equal(result[start].frame, frames[start])
    picture = np.s_[start:, rows : rows + HEIGHT, columns : columns + WIDTH]
    if task == "track":
        np.testing.assert_array_equal(result.visible[start:], plain[task].visible)
        np.testing.assert_allclose(result.tracks[start:] - (columns, rows), plain[task].tracks, atol=0.1)
    elif task == "flow":
        assert result.flow.shape[1:3] == frames.shape[1:3]
        np.testing.assert_allclose(result.flow[picture], plain[task].flow, atol=0.05)
    else:
        assert result.labels.shape == frames.shape[:3]
        assert plain[task].labels.any()
        assert (result.labels[picture] != plain[task].labels).mean() < 0.001


@pytest.mark.parametrize("task", [mh.features, mh.embed, mh.motion])
def test_features_keep_the_bars(tmp_path, task):
    frames = with_bars(walking_man(3), 22, 0)
    of_video, of_pair = (task(each, **SMALL) for each in (write_lossless(tmp_path / "a.mkv", frames), frames[:2]))
    first, expected = (np.asarray(getattr(each, "features", each))[0] for each in (of_video, of_pair))
    np.testing.assert_allclose(first, expected, atol=1e-3)


@pytest.fixture(scope="module")
def visible_after_cut():
    """The share of points that seem visible in the second shot, if there is no transition."""
    return mh.track(join_shots(0), **SMALL).visible[BEFORE:].mean()


@pytest.mark.parametrize(
    ("length", "through_black"),
    [(12, False), pytest.param(50, False, marks=pytest.mark.slow), (24, True)],
    ids=["short", "long", "through black"],
)
def test_objects_end_with_a_transition(length, through_black):
    frames = join_shots(length, through_black=through_black)
    man = np.zeros(frames.shape[1:3], bool)
    man[:90, 45:85] = True
    objects = mh.propagate(frames, man, size=200, progress=False).visible[:, 0]
    assert objects[:BEFORE].all()
    assert not objects[2 - AFTER :].any()


@pytest.mark.parametrize(
    ("length", "through_black"), [(12, False), (50, False), (24, True)], ids=["short", "long", "through black"]
)
def test_points_and_training_pairs_end_with_a_transition(visible_after_cut, length, through_black):
    frames = join_shots(length, through_black=through_black)
    points = mh.track(frames, **SMALL).visible
    assert points[BEFORE].mean() > 0.7
    # In a long dissolve, a few of the 40 points drift to places that resemble them
    assert points[2 - AFTER :].mean() < visible_after_cut + (0.06 if length > FPS else 0.02)

    middle = BEFORE + length // 2
    is_cut = cuts(frames)
    assert is_cut[middle - 2 : middle].all()
    assert not is_cut[-AFTER // 2 :].any()


DAVIS = REAL_DATA / "real/davis32"


@pytest.mark.skipif(not DAVIS.is_dir(), reason="needs real videos")
def test_dimming_light_ends_no_object():
    def read(folder, resample):
        files = sorted((DAVIS / folder / "480p/india").iterdir())
        return np.stack([np.array(Image.open(file).resize((427, 240), resample)) for file in files])

    woman = read("Annotations", Image.NEAREST) == 1
    share = np.clip((np.arange(32) - 4) / 16, 0, 1)[:, None, None, None]
    dimmed = (read("JPEGImages", Image.BICUBIC) * (1 - share + share * [0.5, 0.3, 0.2])).astype(np.uint8)
    masks = mh.propagate(dimmed, woman[0], progress=False).mask(1)
    assert (masks & woman)[-5:].sum() > 0.7 * (masks | woman)[-5:].sum()


def talk(length):
    """Slides that change over some frames, behind an inset; and the inset's mask."""
    share = ((np.arange(length + 6) - 2) / length).clip(0, 1)[:, None, None, None]
    frames = ((1 - share) * half_size_sample()[140] + share * half_size_sample()[60]).astype(np.uint8)
    inset = np.zeros(frames.shape[1:3], bool)
    inset[-52:-4, -52:-4] = True
    frames[:, -52:-4, -52:-4] = to_and_fro(walking_man(3), len(frames))[:, 20:116:2, :96:2]
    return frames, inset


@pytest.mark.matrix
@pytest.mark.parametrize("options", [{"size": 200}, {"size": 112, "keyframes": 1}], ids=["tracker", "labels"])
@pytest.mark.parametrize("length", [1, 8], ids=["cut", "dissolve"])
def test_inset_outlasts_a_change_of_slides(length, options):
    frames, inset = talk(length)
    assert cuts(frames).any()
    mask = mh.propagate(frames, inset, progress=False, **options).mask(1)[-1]
    assert (mask & inset).sum() > 0.6 * (mask | inset).sum()


def visible_by_own_choice(task, frames):
    """Run the methods that the tasks choose for a mask of many objects, and for a network without a flow head."""
    if task == "propagate":
        stripes = np.broadcast_to(np.arange(frames.shape[2]) // 16, frames.shape[1:3]).astype(np.uint8)
        return mh.propagate(frames, stripes, **SMALL).visible
    if task == "track":
        return mh.track(frames, model="midway_dinov2_small", grid=3, size=56, progress=False).visible
    tracker = mh.PointTracker("midway_dinov2_small", size=56)
    tracker.add([(60, 40), (200, 100)])
    return np.stack([tracker.step(frame).visible for frame in frames])


@pytest.mark.matrix
@pytest.mark.parametrize("task", ["propagate", "track", "PointTracker"])
@pytest.mark.parametrize(
    ("length", "through_black"), [(0, False), (12, False), (12, True)], ids=["cut", "dissolve", "through black"]
)
def test_methods_of_the_tasks_choice_end_with_the_shot(caplog, task, length, through_black):
    visible = visible_by_own_choice(task, join_shots(length, through_black=through_black))
    assert visible[:BEFORE].any(axis=1).all()
    assert not visible[2 - AFTER if length else BEFORE :].any()
    assert not warned_frames(caplog)


@pytest.mark.parametrize("task", ["propagate", "track"])
def test_they_resume_when_the_shot_returns(task):
    visible = visible_by_own_choice(task, half_size_sample()[[187, 188, 140, 141, 189, 190]])
    assert visible.any(axis=1).tolist() == [True, True, False, False, True, True]


def test_points_may_join_in_a_later_shot():
    points = [(60, 40, 0), (60, 40, 2)]
    frames = half_size_sample()[[187, 187, 140, 140, 187]]
    visible = mh.track(frames, points, model="midway_dinov2_small", size=56, progress=False).visible
    assert visible.T.tolist() == [[True, True, False, False, True], [False, False, True, True, False]]


def step_through(frames, method):
    tracker = mh.PointTracker(method=method, size=56)
    tracker.add((60, 40))
    for frame in frames:
        tracker.step(frame)


CARRYING_ON = {
    "protocol": lambda frames: mh.propagate(frames, frames[0, ..., 0] > 128, protocol="dino", size=56, progress=False),
    "dynamics": lambda frames: mh.track(frames, [(60, 40)], method="dynamics", size=56, progress=False),
    "PointTracker": lambda frames: step_through(frames, "similarity"),
}


def warned_frames(caplog):
    return [record.args[0] for record in caplog.records if record.module == "transitions"]


@pytest.mark.matrix
@pytest.mark.parametrize("method", CARRYING_ON)
@pytest.mark.parametrize(("length", "through_black"), [(12, False), (24, True)], ids=["dissolve", "through black"])
def test_methods_that_carry_on_warn_of_a_transition(caplog, method, length, through_black):
    CARRYING_ON[method](join_shots(length, through_black=through_black))
    (frame,) = warned_frames(caplog)
    assert BEFORE + length // 2 <= frame <= BEFORE + length + 2


@pytest.mark.parametrize(
    "gains", [[0, 0, 0.3, 0.6, 1, 1], [1, 1, 0.6, 0.3, 0, 0], [1, 1, 0.4, 0.4, 1, 1]], ids=["in", "out", "shadow"]
)
def test_a_change_of_light_in_one_shot_gives_no_warning(caplog, gains):
    CARRYING_ON["dynamics"]((np.reshape(gains, (-1, 1, 1, 1)) * walking_man(6)).astype(np.uint8))
    assert not warned_frames(caplog)


def test_default_trackers_do_not_warn_of_a_dissolve(caplog):
    mh.track(join_shots(12), [(60, 40)], size=56, progress=False)
    step_through(join_shots(12), "flow")
    assert not warned_frames(caplog)


def test_points_survive_a_fade_within_their_shot():
    gains = np.interp(np.arange(16), [2, 7, 13], [1, 0, 1])[:, None, None, None]
    visible = mh.track((gains * to_and_fro(walking_man(3), 16)).astype(np.uint8), **SMALL).visible
    assert not visible[7].any()
    assert visible[-1].mean() > 0.85


def test_repeated_frames_are_no_cuts(plain, tmp_path):
    frames = walking_man(4).repeat(5, axis=0)
    video = write_lossless(tmp_path / "repeated.mkv", frames)
    results = {task: run(video) for task, run in TASKS.items()}
    assert not cuts(frames).any()
    assert results["flow"].reliable.all()
    assert results["propagate"].visible.all()
    assert results["segment_motion"].labels.any(axis=(1, 2)).all()
    assert results["track"].visible[-1].mean() >= plain["track"].visible[3].mean() - 0.1
    assert (results["segment"].labels[0] == plain["segment"].labels[0]).all()


@pytest.mark.parametrize("task", [*TASKS, "features"])
def test_output_has_the_inputs_proportions(tmp_path, task):
    write_video(tmp_path / "dvd.mp4", walking_man(3), fps=FPS, pixel_aspect=Fraction(32, 27))
    result = mh.features(tmp_path / "dvd.mp4", **SMALL) if task == "features" else TASKS[task](tmp_path / "dvd.mp4")
    assert shown_pixel_aspect(result.save(tmp_path / "out.mp4")) == Fraction(32, 27)
