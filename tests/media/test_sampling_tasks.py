"""`sample_fps` in the functions, the commands and the jobs."""

import inspect
import json
from functools import partial

import numpy as np
import pytest
from commands import run_cli
from extraction import SMALL, decode
from tiny_networks import make_net_with_heads
from video_clips import numbered_frame, write_clip

import midway_hub as mh
from midway_hub.inference import read_metadata
from midway_hub.inference.masks.spacing import keyframe_interval
from midway_hub.jobs.features import extract_motion
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.video import open_video

PICO = {"model": "midway_pico", "size": 48, "progress": False}
SAMPLED = [0, 2, 5, 7, 10]  # of `video`, at 10 frames per second
TASKS = {
    "embed": {},
    "features": {},
    "motion": {},
    "flow": {},
    "segment": {},
    "track": {"points": [[20, 20]], "query_frame": 5},
    "propagate": {"mask": np.pad(np.ones((48, 64), np.uint8), ((24, 24), (32, 32)))},
}


@pytest.fixture
def video(tmp_path):
    return write_clip(tmp_path / "clip.mp4", 12, rate=25)


@pytest.fixture(scope="module")
def small_model(tmp_path_factory):
    """The folder of a network with both heads that loads in a moment."""
    folder = tmp_path_factory.mktemp("model")
    make_net_with_heads().save_pretrained(folder)
    return folder


def frames_of(result) -> list[int]:
    return [origin.frame for origin in result.origins]


def test_wherever_every_is():
    functions = [each for name in mh.__all__ if inspect.isfunction(each := getattr(mh, name))]
    keywords = [inspect.signature(function).parameters for function in functions]
    for option in ("sample_fps", "frame_rate"):
        assert [option in each for each in keywords] == ["every" in each for each in keywords]


@pytest.mark.whole
@pytest.mark.parametrize("task", TASKS)
def test_function_and_saved_result(task, video, tmp_path):
    expected = SAMPLED[:-1] if task in ("flow", "motion") else SAMPLED
    result = getattr(mh, task)(video, sample_fps=10, **TASKS[task], **PICO)
    assert frames_of(result) == expected
    result.save(tmp_path / "result.npz")
    assert frames_of(mh.load_result(tmp_path / "result.npz", video)) == expected


@pytest.mark.whole
@pytest.mark.parametrize("task", TASKS)
def test_streamed_iterator(task):
    run = partial(getattr(mh, task), map(numbered_frame, range(12)), sample_fps=10, stream=True, **TASKS[task], **PICO)
    with pytest.raises(ValueError, match="frame_rate="):
        run()
    results = run(frame_rate=25)
    assert [frames_of(each)[0] for each in results] == (SAMPLED[:-1] if task in ("flow", "motion") else SAMPLED)


def test_gap_counts_sampled_frames(video, tiny_net, tmp_path):
    extract_motion(tiny_net, video, tmp_path / "out", sample_fps=10, gap=2, **SMALL)
    assert mh.load_motion(tmp_path / "out").pairs.tolist() == [[0, 5], [2, 7], [5, 10]]

    frames = decode(video)
    latents = mh.motion(video, sample_fps=10, gap=2, **PICO)
    np.testing.assert_allclose(latents, mh.motion(frames[[0, 2, 5]], frames[[5, 7, 10]], **PICO), atol=1e-4)


def test_refusals_name_the_option(video):
    with pytest.raises(ValueError, match="sample_fps=1 "):
        mh.flow(video, sample_fps=1, **PICO)
    with pytest.raises(ValueError, match="sample_fps=5"):
        mh.flow(numbered_frame(0), numbered_frame(1), sample_fps=5, **PICO)


@pytest.mark.parametrize(("sample_fps", "interval"), [(60, 5), (25, 5), (15, 2), (10, 1)])
def test_default_keyframes(tiny_net, monkeypatch, sample_fps, interval):
    monkeypatch.setattr("midway_hub.inference.masks.spacing.MIN_ENCODER_WIDTH", 1)
    assert keyframe_interval(tiny_net, sample_fps=sample_fps) == interval


@pytest.mark.whole
@pytest.mark.parametrize("command", ["segment", "track --grid 2", "pca"])
def test_written_video_keeps_times(command, video, tmp_path):
    ran = run_cli(*command.split(), video, "-o", tmp_path / "out.mp4", "-m", "midway_pico", "--sample-fps", 10)
    assert ran.exit_code == 0, ran.output
    with open_video(tmp_path / "out.mp4") as written:
        assert [*written.timestamps * 25, written.duration * 25] == pytest.approx([*SAMPLED, 12], abs=0.01)


@pytest.mark.whole
@pytest.mark.parametrize("command", ["features", "motion", "flow", "segment", "embed", "embed-clip"])
def test_job_resumes_only_at_its_rate(command, video, small_model, tmp_path):
    out = tmp_path / ("out.parquet" if command.startswith("embed") else "out")
    words = [command, video, "-o", out, "-m", small_model, "--size", 48]
    assert [run_cli(*words, "--sample-fps", rate).exit_code for rate in ("10", "10.0")] == [0, 0]
    for other in (["--sample-fps", 5], []):
        refused = run_cli(*words, *other)
        assert refused.exit_code != 0
        assert "sample_fps was 10" in " ".join(refused.stderr.split())


def test_records_lack_the_unused_option(video, tiny_net, tmp_path):
    (written,) = extract_motion(tiny_net, video, tmp_path / "out", every=4, **SMALL).done
    assert "sample_fps" not in json.dumps(read_metadata(written.output))
    mh.flow(video, every=6, **PICO).save(tmp_path / "flow.npz")
    assert b"sample_fps" not in np.load(tmp_path / "flow.npz")["result"].tobytes()


def test_folder_of_latents_has_one_rate(video, tiny_net, tmp_path):
    other = write_clip(tmp_path / "other.mp4", 12)
    extract_motion(tiny_net, video, tmp_path / "out", sample_fps=10, **SMALL)
    for rate in (5, None):
        with pytest.raises(OutputExistsError, match="--sample-fps 10"):
            extract_motion(tiny_net, other, tmp_path / "out", sample_fps=rate, **SMALL)
    assert extract_motion(tiny_net, other, tmp_path / "out", sample_fps=10, **SMALL).done


@pytest.mark.whole
def test_extracted_file_finds_its_frames(video, tmp_path):
    run_cli("features", video, "-o", tmp_path / "out.npz", "-m", "midway_pico", "--sample-fps", 10, "--start", 1)
    assert frames_of(mh.load_result(tmp_path / "out.npz", video)) == [1, 3, 6, 8, 11]
