"""Results that release fa17282 pickled load, draw and save."""

import gzip
import pickle

import numpy as np
import pytest
from locations import TESTS
from PIL import Image

import midway_hub as mh
from midway_hub.media.video.writer import write_video

pytestmark = pytest.mark.filterwarnings("ignore:midway_hub.api:DeprecationWarning")

FRAMES = [np.full((16, 16, 3), 50 * number, np.uint8) for number in range(5)]


@pytest.fixture
def results(tmp_path, monkeypatch):
    """Results by task and input, of every second frame. Their paths are relative, and the files do not exist yet."""
    monkeypatch.chdir(tmp_path)
    return pickle.loads(gzip.decompress((TESTS / "data" / "results_fa17282.pickle.gz").read_bytes()))


@pytest.mark.parametrize("task", ["flow", "segment", "track"])
@pytest.mark.parametrize(("source", "fps"), [("arrays", 12), ("files", 12), ("video", 5)])
def test_clip(results, task, source, fps):
    result = pickle.loads(pickle.dumps(results[task, source]))
    write_video("clip.mp4", FRAMES, fps=10)
    for number, frame in enumerate(FRAMES):
        Image.fromarray(frame).save(f"{number}.png")

    assert (result[1].origin.frame, result[1].origin.time) == (2, pytest.approx(1 / fps))
    assert result[1].frame.mean() == pytest.approx(100, abs=3)
    with mh.open_video(result.save("out.mp4")) as video:
        assert (len(video), video.fps) == (2 if task == "flow" else 3, pytest.approx(fps))
    assert result.save("out.npz").is_file()


@pytest.mark.parametrize("task", ["flow", "segment", "track"])
def test_single_frame(results, task):
    result = results[task, "single"]
    assert len(result) == 1
    assert np.array_equal(result.frame, FRAMES[1])
    assert result.plot().mode == "RGB"
