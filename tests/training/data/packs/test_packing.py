"""Writing and verifying packs. An interrupted run resumes and gives the same pack as an uninterrupted one."""

import json
import multiprocessing
import re
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
from filelock import FileLock
from pack_clips import contents, die_at_seven, pack_in_process, processes_of, write_clips
from timed_videos import write_timed
from video_clips import packet_places, write_clip

from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.packs import PackError, PackSettings, pack
from midway_hub.training.data.packs.source import PackSource, verify
from midway_hub.training.data.settings import GapSettings

FORMS = ("jpeg", "h264")
GAP = GapSettings(frames=(15, 30))
ALONE = {"processes": 1}


@pytest.fixture(scope="session")
def clips(tmp_path_factory) -> Path:
    return write_clips(tmp_path_factory.mktemp("clips") / "videos")


@pytest.fixture(scope="session")
def undisturbed(clips, tmp_path_factory) -> dict[str, Path]:
    """Packs made in one go."""
    folder = tmp_path_factory.mktemp("undisturbed")
    for form in FORMS:
        pack(clips, folder / form, PackSettings(form=form, **ALONE))
    return {form: folder / form for form in FORMS}


@pytest.fixture
def packed(undisturbed, tmp_path) -> dict[str, Path]:
    """Copies of them, to be damaged."""
    return {form: Path(shutil.copytree(path, tmp_path / form)) for form, path in undisturbed.items()}


@pytest.fixture
def damaged_clip(tmp_path) -> Path:
    """A folder of three clips, in one of which the data of frame 40 is overwritten."""
    folder = tmp_path / "videos"
    folder.mkdir()
    for name in ("a.mp4", "b.mp4", "c.mp4"):
        write_clip(folder / name, 60, options={"g": "20", "bf": "0", "x264-params": "scenecut=0:threads=1"})
    offset, size, _ = packet_places(folder / "b.mp4")[40]
    with (folder / "b.mp4").open("r+b") as file:
        file.seek(offset + 8)
        file.write(b"\xff" * (size - 8))
    return folder


@pytest.mark.whole
@pytest.mark.parametrize("form", FORMS)
def test_killed_run_resumes_to_same_pack(clips, undisturbed, tmp_path, form):
    out = tmp_path / "pack"
    for frames in (31, 100):  # in the middle of the first and of the second video
        assert pack_in_process(clips, out, kill_after=frames, form=form, **ALONE).returncode == -9
    with pytest.raises(PackError, match=r"shard 1 is incomplete.*resume"):
        PackSource(out, GAP)
    report = pack(clips, out, PackSettings(form=form, **ALONE))
    assert (report.shards_kept, report.shards_made) == (1, 3)
    assert contents(out) == contents(undisturbed[form])


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/environ").exists(), reason="looks for processes in Linux's /proc")
@pytest.mark.parametrize("form", FORMS)
def test_workers_exit_when_parent_is_killed(clips, undisturbed, tmp_path, form):
    out = tmp_path / "pack"
    assert pack_in_process(clips, out, kill_after=60, form=form, processes=2).returncode == -9
    deadline = time.monotonic() + 20
    while (alive := processes_of(out)) and time.monotonic() < deadline:
        time.sleep(0.1)
    assert not alive
    assert pack_in_process(clips, out, form=form, processes=2).returncode == 0
    assert contents(out) == contents(undisturbed[form])


@pytest.mark.whole
def test_two_processes_write_same_pack(clips, undisturbed, tmp_path):
    done = []
    report = pack(clips, tmp_path / "pack", PackSettings(processes=2), progress=lambda *counts: done.append(counts))
    assert contents(tmp_path / "pack") == contents(undisturbed["jpeg"])
    assert [count for count, _ in done] == [*range(report.frames + 1), report.frames]


@pytest.mark.parametrize("form", FORMS)
def test_progress_counts_frames(tmp_path, form):
    write_clip(tmp_path / "long.mp4", 20)
    calls = []
    settings = PackSettings(form=form, every=2)
    pack(tmp_path / "long.mp4", tmp_path / "pack", settings, progress=lambda *counts: calls.append(counts))
    assert calls == [(count, 10) for count in (*range(11), 10)]

    calls.clear()
    pack(tmp_path / "long.mp4", tmp_path / "pack", settings, progress=lambda *counts: calls.append(counts))
    assert calls == [(0, 10), (10, 10), (10, 10)]  # the shard is kept


@pytest.mark.whole
@pytest.mark.parametrize("form", FORMS)
def test_resume_after_full_disk(clips, undisturbed, tmp_path, form):
    out = tmp_path / "pack"
    run = pack_in_process(clips, out, file_size=30_000, form=form, **ALONE)
    assert run.returncode == 1
    assert "could not be written: File too large" in run.stderr
    assert not (out / ".parts").exists()
    pack(clips, out, PackSettings(form=form, **ALONE))
    assert contents(out) == contents(undisturbed[form])


def test_finished_pack_is_reused(clips, packed):
    report = pack(clips, packed["jpeg"], PackSettings(**ALONE))
    assert (report.shards_kept, report.shards_made, report.frames) == (4, 0, 253)


@pytest.mark.whole
@pytest.mark.parametrize("form", FORMS)
def test_damaged_video_is_rejected(damaged_clip, tmp_path, form):
    settings = PackSettings(form=form, max_rejected=0.5, **ALONE)
    report = pack(damaged_clip, tmp_path / "pack", settings)
    assert [(r.file, "frame 40 cannot be decoded" in r.reason) for r in report.rejected] == [("b.mp4", True)]
    assert (report.videos, report.frames) == (2, 120)
    source = PackSource(tmp_path / "pack", GAP)
    assert [source.clips(i, 1, np.random.default_rng(0))[0].name for i in range(len(source))] == ["a.mp4", "c.mp4"]
    assert source.rejected == list(report.rejected)
    assert verify(tmp_path / "pack").ok


def test_rejected_video_leaves_no_frames(damaged_clip, tmp_path, monkeypatch):
    from midway_hub.training.data.packs import packing

    monkeypatch.setattr(packing, "_MIN_SHARDS", 1)
    pack(damaged_clip, tmp_path / "pack", PackSettings(max_rejected=0.5, **ALONE))
    assert [path.name for path in (tmp_path / "pack" / "shards").glob("*.tar")] == ["00000.tar"]
    report = verify(tmp_path / "pack")  # compares the members of the tar file with the index
    assert report.ok, report.text
    assert report.frames == 120


def test_max_rejected_stops_packing(damaged_clip, tmp_path):
    with pytest.raises(PackError, match=r"1 of 3 videos.*max_rejected=0.05 .*\n  b.mp4: frame 40"):
        pack(damaged_clip, tmp_path / "pack", PackSettings(**ALONE))
    assert pack(damaged_clip, tmp_path / "pack", PackSettings(max_rejected=0.4, **ALONE)).shards_kept == 2


def test_empty_file_stops_before_packing(tmp_path):
    (tmp_path / "videos").mkdir()
    write_clip(tmp_path / "videos" / "good.mp4", 4)
    (tmp_path / "videos" / "empty.mp4").touch()
    with pytest.raises(PackError, match=r"empty\.mp4.*0 bytes"):
        pack(tmp_path / "videos", tmp_path / "pack", PackSettings(**ALONE))

    (tmp_path / "videos" / "empty.mp4").unlink()
    assert pack(tmp_path / "videos", tmp_path / "pack", PackSettings(**ALONE)).videos == 1


def test_single_frame_video_is_rejected(tmp_path):
    (tmp_path / "videos").mkdir()
    write_clip(tmp_path / "videos" / "short.mp4", 1)
    write_clip(tmp_path / "videos" / "long.mp4", 30)
    report = pack(tmp_path / "videos", tmp_path / "pack", PackSettings(max_rejected=0.5, **ALONE))
    assert [r.reason for r in report.rejected] == ["a pair needs two frames, but these settings keep 1 of its 1"]


@pytest.mark.parametrize(
    ("videos", "out", "settings", "message"),
    [
        (
            "",
            "jpeg",
            {"jpeg_quality": 80, "short_side": 64},
            "short_side was 360, now 64; jpeg_quality was 90, now 80",
        ),
        (
            "whole.mp4",
            "jpeg",
            {},
            r"videos\.day/plain\.mp4 was \d+, now None; videos\.trimmed\.mp4 was .*; videos\.uneven\.mkv was",
        ),
        ("", "notes", {}, r"not a pack.*\(mine.txt\)"),
        ("", "CLIPS/pack", {}, "is inside the input folder"),
    ],
)
def test_conflicting_output_folder_raises(clips, packed, tmp_path, videos, out, settings, message):
    (tmp_path / "notes").mkdir()
    (tmp_path / "notes" / "mine.txt").write_text("mine")
    with pytest.raises(PackError, match=message):
        pack(clips / videos, tmp_path / out.replace("CLIPS", str(clips)), PackSettings(**settings, **ALONE))


@pytest.mark.parametrize(("version", "is_misread"), [("0.7.0", True), ("0.8.0", False)])
def test_misread_videos_are_not_reused(tmp_path, version, is_misread):
    (videos := tmp_path / "videos").mkdir()
    write_timed(videos / "even.mp4", range(16))
    write_timed(videos / "raw.h264", range(16), rate=60)
    write_timed(videos / "stalled.avi", [*range(8), *range(38, 46)])
    out, settings = tmp_path / "pack", PackSettings(**ALONE)
    pack(videos, out, settings)

    # Make it a pack of that release
    for file in out.glob("shards/*.json"):
        file.write_text(json.dumps({k: v for k, v in json.loads(file.read_text()).items() if k != "revision"}))
    info = json.loads((out / "pack.json").read_text())
    (out / "pack.json").write_text(json.dumps(info | {"versions": {"midway_hub": version}}))

    if is_misread:
        before = contents(out)
        with pytest.raises(PackError, match=r"(?s)raw\.h264.*stalled\.avi") as caught:
            pack(videos, out, settings)
        assert contents(out) == before
        for name in re.findall(r"shards/\d+\.json", str(caught.value)):
            (out / name).unlink()
        assert pack(videos, out, settings).shards_made == 2
    assert pack(videos, out, settings).shards_kept == 3


def test_resume_ignores_input_order(clips, tmp_path):
    paths = sorted(clips.glob("*.m*"))
    pack(paths, tmp_path / "pack", PackSettings(**ALONE))
    (tmp_path / "pack" / "shards" / "00001.json").unlink()
    before = contents(tmp_path / "pack")
    pack(paths[::-1], tmp_path / "pack", PackSettings(**ALONE))
    after = contents(tmp_path / "pack")
    assert before.items() < after.items()
    assert [v["name"] for v in json.loads((tmp_path / "pack/shards/00001.json").read_text())["videos"]] == [
        paths[1].name
    ]


def test_resume_ignores_other_form_settings(clips, packed):
    assert pack(clips, packed["jpeg"], PackSettings(crf=30, gop=9, **ALONE)).shards_made == 0


def test_concurrent_packing_raises(clips, packed):
    with FileLock(packed["jpeg"] / ".lock"), pytest.raises(PackError, match="another process is packing"):
        pack(clips, packed["jpeg"], PackSettings(**ALONE))


def test_vanished_video_stops_packing(clips, tmp_path):
    videos = shutil.copytree(clips, tmp_path / "videos")

    def remove(*_: object) -> None:
        (videos / "whole.mp4").unlink(missing_ok=True)

    with pytest.raises(PackError, match=r"whole.mp4.*no longer.*read.*run again"):
        pack(videos, tmp_path / "pack", PackSettings(**ALONE), progress=remove)


def _bytes_changed(path: Path) -> None:
    data = bytearray(path.read_bytes())
    rows = len(data) // 2
    data[rows : rows + 2000] = bytes(value ^ 255 for value in data[rows : rows + 2000])
    path.write_bytes(data)


def _cut_off(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 4])


STORED = {"jpeg": "shards/00003.tar", "h264": "videos/whole.mp4.mp4"}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("damage", "found", "read"),
    [
        (_cut_off, r"has \d+ bytes, expected \d+", r"is truncated: .* \d+ bytes, expected \d+"),
        (_bytes_changed, "sha256 mismatch", "has changed since it was packed"),
    ],
)
def test_damaged_shard_is_detected_and_rebuilt(clips, undisturbed, packed, form, damage, found, read):
    out = packed[form]
    damage(out / STORED[form])
    report = verify(out)
    assert list(report.problems) == [3]
    assert STORED[form] in report.problems[3][0]
    assert re.search(found, report.text)
    with pytest.raises(SampleError, match=rf"{STORED[form]}: whole.mp4: frame \d+ {read}.*pack again") as caught:
        PackSource(out, GAP).clips(3, 60, np.random.default_rng(0))
    assert not caught.value.always
    assert pack(clips, out, PackSettings(form=form, **ALONE)).shards_made == 1
    assert contents(out) == contents(undisturbed[form])


def test_verify_finds_missing_and_damaged_metadata(packed):
    (packed["jpeg"] / "shards" / "00001.json").unlink()
    (packed["jpeg"] / "shards" / "00002.json").write_text("{")
    (packed["jpeg"] / "shards" / "00003.npy").unlink()
    problems = verify(packed["jpeg"]).problems
    assert [problems[number][0].split(str(packed["jpeg"]))[0] for number in (1, 2)] == [
        "shard 1 is incomplete: ",
        "",
    ]
    assert problems[3] == ["shards/00003.npy is missing"]


def test_verify_finds_index_mismatch(packed):
    path = packed["jpeg"] / "shards" / "00000.json"
    manifest = json.loads(path.read_text())
    manifest["videos"][0]["name"] = "day/other.mp4"
    path.write_text(json.dumps(manifest))
    assert verify(packed["jpeg"]).problems == {0: ["the contents of shards/00000.tar do not match its index"]}


def test_invalid_pack_folder_raises(tmp_path):
    with pytest.raises(PackError, match=r"not a pack.*pack\.json"):
        PackSource(tmp_path, GAP)
    (tmp_path / "pack.json").write_text("{}")
    with pytest.raises(PackError, match=r"pack.json is damaged \(layout Field required\)"):
        verify(tmp_path)


@pytest.mark.whole
def test_dead_worker_raises():
    from midway_hub.training.data.packs.workers import run_tasks

    with pytest.raises(PackError, match=r"died.*resume"):
        list(run_tasks(die_at_seven, [7, 8], processes=2))


@pytest.mark.whole
def test_closing_ends_busy_workers():
    from midway_hub.training.data.packs.workers import run_tasks

    others = set(multiprocessing.active_children())
    results = run_tasks(time.sleep, [0, 3600, 3600, 3600], processes=2)
    next(results)
    results.close()
    assert set(multiprocessing.active_children()) <= others
