"""Moments of videos by motion and looks: what is found, how an index grows, what is kept of many."""

import json
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from commands import run_cli, run_training
from PIL import Image
from processes import run_python
from small_scenes import FEW_TILES
from tiny_networks import make_tiny_net
from video_clips import numbered_frame, write_clip

from midway_hub import MidwayNetwork, sample_clip
from midway_hub.inference.retrieval.curation import Candidate, curate, cut_out, farthest_first
from midway_hub.inference.retrieval.descriptors import (
    Described,
    WindowSettings,
    _appearance_and_motion,
    _encode_clip,
    describe_moment,
    index_processor,
    pooled,
)
from midway_hub.inference.retrieval.index import STILL, TABLE, MomentIndex
from midway_hub.inference.retrieval.search import clip_and_time, search
from midway_hub.jobs import index as building
from midway_hub.jobs.index import build_index
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.drawing import strip
from midway_hub.media.sources import find_clips
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.packs import PackSettings, pack
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.data.sources.videos import VideoSource
from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds
from midway_hub.training.data.synthetic.scenes import Worlds

MOTIONS = {"pan left": {"yaw": -12}, "tilt up": {"pitch": 12}, "zoom in": {"zoom": 0.4}, "roll clockwise": {"roll": 30}}
WORLD = WorldSettings(size=(96, 96), textures=FEW_TILES)


def run(*arguments):
    return run_cli(*arguments)


def told(*arguments) -> dict:
    ran = run(*arguments, "--json")
    assert ran.exit_code == 0, ran.stderr
    return json.loads(ran.stdout)


def camera_clip(seed, yaw=0.0, pitch=0.0, roll=0.0, zoom=0.0):
    """Four frames of a still scene. The camera turns by these degrees, and zooms by this logarithm, at one speed."""
    scenes = Worlds(WORLD, [seed], torch.device("cpu"))
    zeros = {name: np.zeros_like(getattr(scenes.motion, name)) for name in ("camera_shift", "shift", "spin", "growth")}
    scenes.motion = replace(
        scenes.motion,
        **zeros,
        sway=np.array([1e-3]),
        strength=np.ones(1),
        camera_turn=np.radians([[pitch, yaw, roll]]),
        camera_zoom=np.array([zoom]),
    )
    return scenes.clip(4, last=3)[1][0].permute(0, 2, 3, 1).contiguous().numpy()


@pytest.fixture(scope="module")
def world(tmp_path_factory) -> Path:
    """Four motions of four worlds, a copy of one of them at a lower quality, and a still one."""
    folder = tmp_path_factory.mktemp("world")
    for number, seed in enumerate(held_out_seeds(4)):
        for name in MOTIONS:
            frames = camera_clip(seed, **MOTIONS[name])
            write_video(folder / f"{name}-{number}.mp4", frames, fps=2)
    write_video(folder / "copy.mp4", frames, fps=2, crf=28)
    write_video(folder / "still.mp4", frames[:1].repeat(4, axis=0), fps=2)
    return folder


@pytest.fixture(scope="module")
def indexed(world, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("indexed") / "index"
    facts = told("index", world, "-o", folder, "-m", "midway_pico", "--device", "cpu")
    assert (facts["videos"], facts["moments"], facts["new"], facts["failed"]) == (18, 18, 18, [])
    return folder


def names_of(videos) -> list[tuple[str, str]]:
    return [tuple(Path(video).stem.rsplit("-", 1)) for video in videos]


# -- what is found -------------------------------------------------------------------------------------------------


@pytest.mark.whole
def test_motion_finds_the_same_motion_and_looks_the_same_world(indexed):
    index = MomentIndex.open(indexed)
    rows = [row for row, name in enumerate(names_of(index.videos)) if len(name) == 2]
    names = names_of(index.videos[row] for row in rows)
    shares = {}
    for what, vectors in (("motion", index.motion[rows]), ("looks", index.looks[rows])):
        alike = vectors @ vectors.T
        alike.fill_diagonal_(-2)
        nearest = alike.topk(3).indices.tolist()
        for part, label in enumerate(("motion", "looks")):
            same = [names[row][part] == names[other][part] for row, some in enumerate(nearest) for other in some]
            shares[what, label] = np.mean(same)
    assert shares["motion", "motion"] > 0.7
    assert shares["motion", "looks"] < 0.2
    assert shares["looks", "looks"] > 0.9


@pytest.mark.whole
def test_the_command_names_moments_and_draws_them(world, indexed, tmp_path):
    picture = tmp_path / "found.png"
    facts = told("search", indexed, "--like", f"{world / 'pan left-1.mp4'}@0.9", "--count", 3, "-o", picture)
    assert facts["like"]["video"] == str(world / "pan left-1.mp4")
    assert [Path(moment["video"]).stem[:-2] for moment in facts["moments"]] == ["pan left"] * 3
    scores = [moment["score"] for moment in facts["moments"]]
    assert scores == sorted(scores, reverse=True)
    assert facts["like"]["video"] not in [moment["video"] for moment in facts["moments"]]
    assert picture.stat().st_size > 10_000


@pytest.mark.whole
def test_an_encoder_of_another_library_searches_by_looks(world, tmp_path):
    clip, name = world / "pan left-0.mp4", "timm:test_vit@untrained"
    told("index", clip, world / "zoom in-1.mp4", "-o", tmp_path / "i", "--model", name, "--device", "cpu")
    assert MomentIndex.open(tmp_path / "i").metadata["model"] == name
    query = ("search", tmp_path / "i", "--like", clip, "-o", tmp_path / "found.png")
    assert [Path(moment["video"]).stem for moment in told(*query, "--by", "looks")["moments"]] == ["zoom in-1"]
    assert "--by appearance" in run(*query).stderr


def test_a_long_name_stays_above_its_own_picture():
    blank = Image.new("RGB", (190, 20), "white")
    long, short = (strip([(name, blank), ("b", blank)], width=190) for name in ("a" * 90, "a"))
    second = (190, 0, *long.size)
    assert long.crop(second).tobytes() == short.crop(second).tobytes()
    alone = strip([("a" * 30, blank), ("", blank)], width=190)
    assert np.asarray(alone.crop(second)).min() < 255  # there is room


def made_up(windows: int, starts=None) -> MomentIndex:
    generator = torch.Generator().manual_seed(0)
    motion, looks = (F.normalize(torch.randn(windows, width, generator=generator)) for width in (6, 8))
    start = torch.tensor(starts or range(0, 2 * windows, 2), dtype=torch.float64)
    return MomentIndex(
        videos=("a.mp4",),
        video=torch.zeros(windows, dtype=torch.int64),
        seconds=torch.stack([start, start + 2], dim=1),
        strength=torch.ones(windows),
        motion=motion,
        looks=looks,
        motion_axes=torch.eye(3),
        looks_axes=torch.eye(8),
        looks_centre=torch.zeros(8),
        metadata={},
    )


@pytest.mark.parametrize("by", ["motion", "looks", "both"])
def test_the_nearest_are_those_of_a_search_by_hand(by):
    index = made_up(300)
    wanted = Described(3 * index.motion[5].view(2, 3), 2 * index.looks[9], 1.0)
    scores = {"motion": index.motion @ index.motion[5], "looks": index.looks @ index.looks[9]}
    scores["both"] = (scores["motion"] + scores["looks"]) / 2
    best = scores[by].argsort(descending=True)[:7]
    found = index.nearest(wanted, by=by, count=7)
    assert [moment.start for moment in found] == (2.0 * best).tolist()
    np.testing.assert_allclose([moment.score for moment in found], scores[by][best].numpy(), atol=1e-6)


def test_of_windows_that_overlap_the_nearest_stands_for_all():
    index = made_up(5, [0, 1, 2, 3, 4])
    wanted = Described(index.motion[2].view(2, 3), index.looks[2], 1.0)
    assert {moment.start for moment in index.nearest(wanted, count=5)} == {0, 2, 4}
    (left,) = index.nearest(wanted, count=5, without=("a.mp4", 1.5, 3.0))
    assert left.start >= 3


# -- windows -------------------------------------------------------------------------------------------------------


def test_windows_cover_a_video_to_its_end():
    windows = WindowSettings(length=2, step=1, apart=0.5)
    assert windows.spans(9) == [(0, 4), (2, 6), (4, 8)]
    assert windows.spans(10) == [(0, 4), (2, 6), (4, 8), (5, 9)]
    assert windows.spans(3) == [(0, 2)]


@pytest.mark.whole
def test_a_moment_that_is_looked_for_is_told_as_in_the_index(tmp_path):
    net = make_tiny_net(depth=3, levels=(1,))
    clip = write_clip(tmp_path / "clip.mp4", 60, rate=10)
    build_index(net, clip, tmp_path / "index", model="tiny")
    index = MomentIndex.open(tmp_path / "index")
    found = search(index, lambda name: {"tiny": net}[name], clip, at=3.0, by="looks", count=50)
    assert (found.like.start, found.like.end) == (2.0, 4.0)
    assert [(moment.start, moment.end) for moment in found.moments if moment.end > 2 and moment.start < 4] == []
    settings = {"windows": WindowSettings(), "processor": index_processor(net)}
    scores = index.scores(describe_moment(net, clip, 3.0, **settings)[0], "both")
    assert index.seconds[scores.argmax()].tolist() == [2.0, 4.0]
    assert scores.max() == pytest.approx(1, abs=1e-3)


def described(net, frames: np.ndarray) -> Described:
    pixels = index_processor(net)(torch.from_numpy(np.ascontiguousarray(frames)).movedim(-1, 1))["pixel_values"]
    return pooled(*_appearance_and_motion(_encode_clip(net, [pixels])))


def test_motion_turns_round_with_time_and_is_nothing_between_equal_frames():
    net = make_tiny_net(depth=3, levels=(1,))
    clip = np.stack([numbered_frame(number) for number in (0, 1, 2)])
    there, back = described(net, clip), described(net, clip[::-1])
    assert there.strength > 0
    torch.testing.assert_close(back.motion, -there.motion.flip(0), rtol=1e-3, atol=1e-5)
    assert described(net, clip[:1].repeat(3, axis=0)).strength == 0


@pytest.mark.whole
def test_a_noisy_shot_is_still_and_one_in_which_something_small_moves_is_not():
    net, generator = MidwayNetwork.from_pretrained("midway_pico"), np.random.default_rng(0)
    with open_video(sample_clip()) as video:
        shot = video.get_frames([220]).repeat(5, axis=0).astype(np.int16)
    moving = shot.copy()
    for number, frame in enumerate(moving):  # a thirtieth of the frame
        frame[110:186, 100 + 36 * number : 176 + 36 * number] = shot[0, 60:136, 280:356]
    noise = generator.normal(0, 6, shot.shape)
    still, small = (described(net, (each + noise).clip(0, 255).astype(np.uint8)) for each in (shot, moving))
    assert still.strength < STILL < small.strength


# -- an index that grows -------------------------------------------------------------------------------------------


@pytest.fixture
def net():
    return make_tiny_net(depth=3, levels=(1,))


@pytest.mark.whole
def test_an_index_grows_by_new_videos_and_passes_over_those_that_cannot_be_read(net, tmp_path):
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        write_clip(tmp_path / name / "clip.mp4", 20, rate=10)  # of one name, in two folders
    first = build_index(net, tmp_path / "a", tmp_path / "index")
    (tmp_path / "b" / "broken.mp4").write_bytes(b"no video")
    second = build_index(net, [tmp_path / "a", tmp_path / "b"], tmp_path / "index")
    assert (len(first.done), len(second.done), len(second.skipped)) == (1, 1, 1)
    (failure,) = second.failed
    assert "broken.mp4" in str(failure.source)
    index = MomentIndex.open(tmp_path / "index")
    assert index.videos == (str(tmp_path / "a/clip.mp4"), str(tmp_path / "b/clip.mp4"))
    torch.testing.assert_close(index.looks[index.video == 0], index.looks[index.video == 1])


def test_videos_that_are_gone_are_found_until_the_index_is_made_again_and_never_kept(net, tmp_path):
    clips = [write_clip(tmp_path / f"{name}.mp4", 20, rate=10) for name in "ab"]
    build_index(net, clips, tmp_path / "index", model="tiny")
    clips[0].unlink()
    index = MomentIndex.open(tmp_path / "index")
    assert [(Path(each.video).name, each.reason) for each in curate(index, 1)] == [("b.mp4", ""), ("a.mp4", "gone")]
    assert [each.video for each in search(index, lambda name: net, clips[1], by="looks").moments] == [str(clips[0])]
    build_index(net, clips[1], tmp_path / "index")
    assert MomentIndex.open(tmp_path / "index").videos == (str(clips[1]),)


def test_another_checkpoint_is_refused_by_index_and_by_search(net, tmp_path):
    clip, other = write_clip(tmp_path / "clip.mp4", 20, rate=10), make_tiny_net(depth=3, levels=(1,), motion_dim=12)
    build_index(net, clip, tmp_path / "index", model="mine")
    with pytest.raises(OutputExistsError, match="network_sha256 was"):
        build_index(other, clip, tmp_path / "index")
    with pytest.raises(ValueError, match=r"different weights \(mine"):
        search(MomentIndex.open(tmp_path / "index"), lambda name: other, clip)


def test_only_the_last_process_writes_the_table(net, tmp_path, monkeypatch):
    clips = [write_clip(tmp_path / f"{name}.mp4", 4, rate=2) for name in "abc"]
    clips[0].write_bytes(b"no video")
    monkeypatch.setattr("midway_hub.cli.options.load_network", lambda name, **options: net)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "test")
    monkeypatch.setenv("WORLD_SIZE", "2")

    def index(rank):
        monkeypatch.setenv("RANK", str(rank))
        ran = run("index", *clips, "-o", tmp_path / "index", "-m", "in memory", "--size", 32, "--json")
        facts = json.loads(ran.stdout)
        return facts["complete"], facts["videos"], len(facts["failed"]), ran.exit_code

    assert [index(0), index(1)] == [(False, 0, 1, 0), (True, 2, 0, 1)]
    written = (tmp_path / "index" / TABLE).stat().st_mtime_ns
    assert index(0) == (True, 2, 1, 0)
    assert (tmp_path / "index" / TABLE).stat().st_mtime_ns == written


@pytest.mark.whole
@pytest.mark.parametrize("count", [1, 3])
def test_few_windows_store_few_axes(net, tmp_path, monkeypatch, count):
    clips = [write_clip(tmp_path / f"{frames}.mp4", frames, rate=2) for frames in range(2, 3 + count)]
    build_index(net, clips[1:], tmp_path / "few")
    principal = building._principal
    monkeypatch.setattr(building, "_principal", lambda products, _, most: principal(products, len(products), most))
    build_index(net, clips[1:], tmp_path / "all")
    few, every = (MomentIndex.open(tmp_path / name) for name in ("few", "all"))
    assert few.motion_axes.shape[1] == few.looks_axes.shape[1] == count < every.looks_axes.shape[1]

    query, _, _ = describe_moment(net, clips[0], windows=WindowSettings(), processor=index_processor(net))
    for by in ("motion", "looks"):
        torch.testing.assert_close(
            *(each.scores(query._replace(strength=1), by) for each in (few, every)), atol=1e-3, rtol=0
        )


KILLED = """
import os, signal, sys
from tiny_networks import make_tiny_net
from midway_hub.jobs.index import build_index
def die(progress):
    if progress.file == 2:
        os.kill(os.getpid(), signal.SIGKILL)
build_index(make_tiny_net(depth=3, levels=(1,)), sys.argv[1], sys.argv[2], progress=die)
"""


@pytest.mark.whole
def test_a_killed_run_is_taken_up_where_it_was(net, tmp_path):
    (tmp_path / "videos").mkdir()
    for name in "abc":
        write_clip(tmp_path / "videos" / f"{name}.mp4", 12, rate=10)
    assert run_python("-c", KILLED, tmp_path / "videos", tmp_path / "index").returncode == -signal.SIGKILL
    with pytest.raises(FileNotFoundError, match="there is no finished index in"):
        MomentIndex.open(tmp_path / "index")
    again = build_index(net, tmp_path / "videos", tmp_path / "index")
    assert (len(again.skipped), len(again.done)) == (1, 2)
    assert len(MomentIndex.open(tmp_path / "index").videos) == 3


# -- what is kept of many ------------------------------------------------------------------------------------------


def test_farthest_first_takes_one_of_each_kind_and_ends_at_near_duplicates():
    kinds = torch.eye(4)[torch.tensor([0, 0, 0, 1, 2, 2, 3])]
    chosen, like, likeness = farthest_first(kinds, 7)
    assert sorted(kinds[chosen].argmax(dim=1).tolist()) == [0, 1, 2, 3]
    assert kinds[torch.tensor(chosen)[like]].equal(kinds)
    assert likeness.tolist() == [1] * 7


@pytest.mark.whole
def test_a_curated_list_has_neither_copies_nor_stills_and_is_what_training_reads(world, indexed, tmp_path):
    listing = tmp_path / "list.txt"
    facts = told("curate", indexed, "--keep", 0.5, "-o", listing, "--preview", tmp_path / "kept.png")
    why = {Path(each["video"]).stem: each["why"] for each in facts["left_out"]}
    assert len(facts["kept"]) == 9
    assert why["still"] == "still"
    assert not {"copy", "roll clockwise-3"} <= {Path(video).stem for video in facts["kept"]}
    assert (tmp_path / "kept.png").stat().st_size > 10_000
    assert [str(item.paths[0].resolve()) for item in find_clips(listing).items] == facts["kept"]
    assert not any(Path(line).is_absolute() for line in listing.read_text().splitlines())
    clips = VideoSource(listing, GapSettings(frames=(1, 2))).clips(0, 2, np.random.default_rng(0))
    assert clips[0].first.shape == (96, 96, 3)
    assert pack(listing, tmp_path / "pack", PackSettings(processes=1, run=2)).videos == 9


@pytest.mark.slow
def test_pretraining_runs_on_a_curated_list(indexed, tmp_path):
    told("curate", indexed, "--keep", 0.5, "-o", tmp_path / "list.txt")
    data = ("data.source=videos", f"data.path={tmp_path / 'list.txt'}", "data.gap.frames=[1,2]", "data.workers=0")
    ran = run_training("pretrain", "smoke", "steps=2", *data, "--run-dir", tmp_path / "run")
    assert ran.exit_code == 0, ran.stderr
    assert json.loads((tmp_path / "run" / "data.json").read_text())["fingerprint"]["items"] == 9


@pytest.mark.whole
def test_moments_are_cut_out_where_whole_videos_are_too_coarse(net, tmp_path):
    clip = write_clip(tmp_path / "long.mp4", 100, rate=10)
    build_index(net, clip, tmp_path / "index")
    judged = curate(MomentIndex.open(tmp_path / "index"), 0.4, moments=True)
    assert [each.end - each.start for each in judged] == pytest.approx([2.0] * len(judged), abs=0.2)
    listing = tmp_path / "list.txt"
    facts = told("curate", tmp_path / "index", "--keep", 0.4, "-o", listing, "--cut", tmp_path / "cut")
    assert len(facts["kept"]) == sum(not each.reason for each in judged)
    with open_video(facts["kept"][0]) as video:
        assert video.duration == pytest.approx(2, abs=0.2)


@pytest.fixture
def namesakes(tmp_path):
    """A dark and a bright video with the same name and the same size in bytes, and a moment of each."""
    paths = [tmp_path / camera / "clip.mp4" for camera in ("cam1", "cam2")]
    for path, brightness in zip(paths, (40, 200), strict=True):
        path.parent.mkdir()
        write_video(path, [np.full((32, 32, 3), brightness, np.uint8)] * 4, fps=4)
    size = max(path.stat().st_size for path in paths)
    for path in paths:
        path.write_bytes(path.read_bytes().ljust(size, b"\0"))
    return [Candidate(str(path), 0.0, 1.0) for path in paths]


def brightness_of(path: Path) -> float:
    with open_video(path) as video:
        return video.get_frames([0]).mean()


def test_videos_of_equal_name_and_size_get_separate_clips(namesakes, tmp_path):
    clips = [clip for moment in namesakes for clip in cut_out([moment], tmp_path / "cut")]
    assert [*map(brightness_of, clips)] == pytest.approx([40, 200], abs=5)

    clips[0].write_bytes(b"finished")
    assert [*cut_out(namesakes, tmp_path / "cut")] == clips
    assert clips[0].read_bytes() == b"finished"


def test_clips_of_videos_with_long_names(namesakes, tmp_path):
    videos = [Path(moment.video).rename(tmp_path / f"{'é' * 120}{i}.mp4") for i, moment in enumerate(namesakes)]
    clips = [*cut_out([Candidate(str(video), 0.0, 1.0) for video in videos], tmp_path / "cut")]
    assert [*map(brightness_of, clips)] == pytest.approx([40, 200], abs=5)


@pytest.mark.parametrize("has_dynamics", [True, False])
def test_index_without_motion_names_the_cause(has_dynamics):
    index = replace(made_up(2), strength=torch.zeros(2), motion_axes=torch.eye(3 if has_dynamics else 1))
    with pytest.raises(ValueError, match="--by appearance") as error:
        index.scores(Described(torch.ones(2, 3), index.looks[0], 1.0), "motion")
    assert ("dynamics" in str(error.value)) != has_dynamics


# -- what is refused -----------------------------------------------------------------------------------------------


@pytest.mark.whole
def test_bad_input_is_a_sentence(world, indexed, tmp_path):
    (tmp_path / "empty").mkdir()
    damaged = tmp_path / "damaged"
    damaged.mkdir()
    (damaged / TABLE).write_bytes((indexed / TABLE).read_bytes()[:-9])
    clip, out = world / "tilt up-0.mp4", tmp_path / "out.png"
    for arguments, sentence in (
        (("index", tmp_path / "empty", "-o", tmp_path / "i", "-m", "midway_pico"), "contains no videos"),
        (("index", clip, "-o", indexed, "--step", 0.5), "step was 1.0, now 0.5"),
        (("index", clip, "-o", tmp_path / "i", "--frame-interval", 3), "is too long for windows of 2 s"),
        (("search", indexed, "--like", f"{clip}@9", "-o", out), "there is no frame at 9.0 s; the video is 2.000 s"),
        (("search", indexed, "--like", f"{clip}@noon", "-o", out), "expected a time after the @"),
        (("search", indexed, "--like", world / "still.mp4", "-o", out), "nothing moves in the query"),
        (("search", indexed, "--like", clip, "--by", "luck", "-o", out), "got 'luck'"),
        (("search", indexed, "--like", clip, "--count", 0, "-o", out), "count must be at least 1"),
        (("search", damaged, "--like", clip, "-o", out), "is damaged"),
        (("search", tmp_path / "empty", "--like", clip, "-o", out), "there is no index in"),
        (("curate", indexed, "--keep", 0, "-o", tmp_path / "l.txt"), "keep must be a fraction above 0"),
        (("curate", indexed, "--keep", 0.5, "-o", tmp_path / "l.csv"), "list must be a .txt file"),
    ):
        ran = run(*arguments)
        assert ran.exit_code == 1, arguments
        assert sentence in ran.stderr.replace("\n", " "), ran.stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == ["damaged", "empty"]


def test_a_time_is_read_as_people_write_it(tmp_path):
    assert clip_and_time("a.mp4") == ("a.mp4", None)
    assert clip_and_time("a@b.mp4@12.5") == ("a@b.mp4", 12.5)
    assert clip_and_time("a.mp4@1:02:03.5") == ("a.mp4", 3723.5)
    (tmp_path / "a@5").touch()
    assert clip_and_time(str(tmp_path / "a@5")) == (str(tmp_path / "a@5"), None)


@pytest.mark.whole
def test_earlier_index_keeps_its_descriptor(net, tmp_path):
    clips = [write_clip(tmp_path / f"{count}.mp4", count, rate=2) for count in (4, 5)]
    folder = tmp_path / "index"
    build_index(net, clips[0], folder)
    record = json.loads((folder / "index.json").read_text())
    del record["request"]["descriptor"]
    (folder / "index.json").write_text(json.dumps(record))
    shutil.rmtree(folder / "videos")

    build_index(net, clips, folder)
    index = MomentIndex.open(folder)
    assert len(index.motion_axes) == net.config.num_motion_tokens * net.config.motion_dim
    query, _, _ = describe_moment(net, clips[1], windows=WindowSettings(), processor=index_processor(net))
    assert index.scores(query, "both")[1] == pytest.approx(1, abs=1e-3)
