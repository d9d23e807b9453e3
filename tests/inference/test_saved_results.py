"""Saved results are read back."""

import json

import numpy as np
import pytest
from disc_clips import disc_frames
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.media.video.writer import write_video

FRAMES, LABELS = disc_frames([{3: (30 + 2 * n, 30)} for n in range(6)])
TASKS = {
    "flow": {"bidirectional": True},
    "segment": {"classes": ["sky"], "confidence": True},
    "propagate": {"mask": LABELS[1]},
    "track": {"grid": 2},
    "features": {"motion": True, "layers": [0]},
}


@pytest.fixture(scope="module")
def net():
    flow = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
    classes = {"classes": ["road", "sky"], "palette": [[1, 2, 3], [4, 5, 6]]}
    return make_minimal_net(target_network="shared", flow_head=flow, segmentation_head=classes)


@pytest.fixture
def clip(tmp_path):
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    return tmp_path / "clip.mp4"


@pytest.mark.parametrize("task", TASKS)
def test_round_trip(net, clip, tmp_path, task):
    whole = getattr(mh, task)(clip, model=net, size=32, start=1, every=2, progress=False, **TASKS[task])
    for result in (whole, whole[1]):
        file = result.save(tmp_path / "a.npz")
        loaded = mh.load_result(file)
        assert type(loaded) is type(result)
        for row, expected in zip(loaded, result, strict=True):
            assert (row.origin.frame, row.origin.time) == (expected.origin.frame, expected.origin.time)
            np.testing.assert_equal(row._stacked(), expected._stacked())
        assert mh.load_result(file, clip).plot().size == result.plot().size
        with pytest.raises(ValueError, match="SOURCE"):
            loaded.plot()
    assert mh.load_result(whole.save(file), clip).plot() == whole.plot()
    with pytest.raises(ValueError, match="has 2 frames"):
        mh.load_result(file, FRAMES[:2])


def test_embeddings(net, clip, tmp_path):
    result = mh.embed(clip, model=net, size=32, every=2)
    loaded = mh.load_result(result.save(tmp_path / "a.npz"))
    np.testing.assert_array_equal(loaded, result)
    assert [origin.frame for origin in loaded.origins] == [0, 2, 4]


def test_labels_without_a_header(clip, tmp_path):
    np.savez(tmp_path / "a.npz", labels=LABELS, names=["background", "object 1", "object 2", "object 3"])
    result = mh.load_result(tmp_path / "a.npz", clip)
    assert result.visible[0].tolist() == [False, False, True]
    assert result.save(tmp_path / "a.webm", cutout=True).exists()
    with pytest.raises(ValueError, match="has 7 frames"):
        mh.load_result(tmp_path / "a.npz", [*FRAMES, FRAMES[0]])


def test_other_files_are_refused(tmp_path):
    np.savez(tmp_path / "other.npz", weights=[1])
    np.savez(tmp_path / "pickle.npz", labels=np.array([{}]))
    (tmp_path / "text.npz").write_text("text")
    for file in tmp_path.iterdir():
        with pytest.raises(ValueError, match=file.name):
            mh.load_result(file)


@pytest.mark.filterwarnings("ignore:.*one region")
def test_coco_names_the_images_of_a_loaded_result(net, tmp_path):
    files = [tmp_path / "left.png", tmp_path / "right.webp"]
    for file in files:
        Image.new("RGB", (32, 32)).save(file)
    saved = mh.segment(files, model=net).save(tmp_path / "labels.npz")
    document = json.loads(mh.load_result(saved).save(tmp_path / "coco.json").read_bytes())
    assert [image["file_name"] for image in document["images"]] == ["left.png", "right.webp"]
