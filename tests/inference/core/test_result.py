"""Results know their frames, and can be indexed."""

import copy
import json
import pickle

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.points.tracks import Tracks

FRAMES = np.random.default_rng(0).integers(0, 256, (6, 32, 48, 3), dtype=np.uint8)
HEAD = {"classes": ("road", "sky", "tree"), "palette": ((90, 90, 90), (0, 0, 255), (0, 255, 0))}


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", segmentation_head=HEAD)


@pytest.fixture(scope="module")
def video(tmp_path_factory):
    path = tmp_path_factory.mktemp("video") / "clip.mp4"
    write_video(path, FRAMES, fps=10)
    return path


def test_indexing_keeps_origins(net, video, tmp_path):
    result = mh.segment(video, model=net, start=1, every=2)
    assert len(result) == 3
    assert result.origins == [mh.FrameOrigin(video, frame, frame / 10) for frame in (1, 3, 5)]
    assert np.array_equal([each.labels for each in result], result.labels)
    assert np.array_equal(result[-1].plot(), result.plot(2))

    part = pickle.loads(pickle.dumps(result[1:]))
    assert sorted(file.name for file in part.save(tmp_path / "maps").iterdir()) == ["000003.png", "000005.png"]
    with mh.open_video(part.save(tmp_path / "part.mp4")) as written:
        assert (len(written), written.fps) == (2, pytest.approx(5))
    for index in (3, slice(None, None, -1), slice(5, 9)):
        with pytest.raises(IndexError):
            result[index]


def test_files_of_one_name_are_numbered(net, tmp_path):
    files = [tmp_path / folder / "frame.png" for folder in ("left", "right")]
    for file in files:
        file.parent.mkdir()
        Image.fromarray(FRAMES[0]).save(file)
    result = mh.segment(files, model=net)
    assert sorted(file.name for file in result.save(tmp_path / "maps").iterdir()) == ["000000.png", "000001.png"]
    with pytest.raises(ValueError, match="overwrite the input"):
        mh.segment(files[0], model=net).save(tmp_path / "left")

    table = np.load(mh.embed(iter(files), model=net, size=32).save(tmp_path / "rows.npz"))
    assert table["sources"].tolist() == ["left/frame.png", "right/frame.png"]


def test_mask_and_confidence(net):
    result = mh.segment(FRAMES[0], model=net, confidence=True)
    with torch.no_grad():
        probabilities = net.segment(net.image_processor(FRAMES[0])["pixel_values"]).logits.softmax(1)
    np.testing.assert_allclose(result.confidence, probabilities[0].amax(0), atol=1e-5)
    assert np.array_equal(result.mask("sky"), result.labels == 1)
    assert mh.segment(FRAMES[0], model=net).confidence is None
    with pytest.raises(ValueError, match=r"'sea'.*road, sky, tree"):
        result.mask("sea")


def test_confidence_between_keyframes(net):
    still = mh.segment([FRAMES[0]] * 3, model=net, keyframes=2, confidence=True).confidence
    np.testing.assert_allclose(still[1], still[0], atol=0.02)


def test_a_saved_head_leaves_the_network_unchanged(net, tmp_path):
    other = make_minimal_net(target_network="shared", segmentation_head={**HEAD, "classes": ("a", "b", "c")})
    other.load_state_dict(net.state_dict())
    other.save_head("segmentation", tmp_path)
    assert mh.segment(FRAMES[0], model=net, head=tmp_path).names == {0: "a", 1: "b", 2: "c"}
    assert net.segmentation_head.config.classes == HEAD["classes"]


def test_derived_arrays_are_plain(net, video):
    embeddings = mh.embed(video, model=net, size=32, end=2)
    assert [origin.time for origin in embeddings.origins] == [0, 0.1]
    for derived in (embeddings[:, 0], embeddings[None], 2 * embeddings, embeddings @ embeddings.T):
        assert type(derived) is np.ndarray
    assert type(embeddings.mean()) is np.float32


@pytest.mark.parametrize(
    "form", [np.asarray, Image.fromarray, lambda ids: ids > 0, lambda ids: 255 * ids, torch.tensor]
)
def test_propagate_takes_masks_in_memory(net, form):
    ids = np.zeros((32, 48), np.uint8)
    ids[8:24, 8:24] = 1
    assert np.array_equal(mh.propagate(FRAMES[:2], form(ids), model=net, size=32).labels[0], ids)


def test_objects_keep_ids_and_colours(net):
    mask = Image.fromarray(np.repeat(np.uint8([[0, 3, 17]] * 32), 16, axis=1))
    mask.putpalette([value for index in range(18) for value in (10 * index, 0, 0)])
    first = mh.propagate(FRAMES[:2], mask, model=net, size=32)
    for result in (first, mh.propagate(FRAMES[:2], first[0], model=net, size=32)):
        assert result.names == {0: "background", 3: "object 3", 17: "object 17"}
        assert result.plot(opacity=1, legend=False).getpixel((40, 0)) == (170, 0, 0)
    with pytest.raises(ValueError, match=r"result\[0\]"):
        mh.propagate(FRAMES, first, model=net)


def test_embeddings_keep_origins(net, video):
    embeddings = mh.embed(video, model=net, size=32, end=3)
    for duplicate in (
        copy.copy,
        copy.deepcopy,
        lambda each: each.copy(),
        lambda each: pickle.loads(pickle.dumps(each)),
    ):
        copied = duplicate(embeddings)
        assert (copied.origins, copied.model) == (embeddings.origins, embeddings.model)
        assert np.array_equal(copied, embeddings)
        assert not np.shares_memory(copied, embeddings)
    selections = [(-1, [2]), (np.s_[1:, :4], [1, 2]), ([2, 0], [2, 0]), (np.array([True, False, True]), [0, 2])]
    for index, frames in selections:
        assert [origin.frame for origin in embeddings[index].origins] == frames


@pytest.mark.parametrize("dumps", [pickle.dumps, pickle._dumps], ids=["C", "Python, as in joblib"])
def test_class_of_embeddings_pickles(net, dumps):
    kind = type(mh.embed(FRAMES[:2], model=net, size=32))
    assert pickle.loads(dumps(kind)) is kind


def test_embeddings_become_tensors(net):
    embeddings = mh.embed(FRAMES[:2], model=net, size=32)
    assert torch.equal(torch.utils.data.default_convert(embeddings), torch.utils.data.default_collate([*embeddings]))


@pytest.mark.parametrize("source", [FRAMES[0], FRAMES[:3]], ids=["image", "clip"])
def test_numpy_stores_results_as_objects(net, source, tmp_path):
    result = mh.segment(source, model=net)
    assert np.array([result, result]).tolist() == np.array([result, result], dtype=object).tolist() == [result, result]
    np.save(tmp_path / "result.npy", result)
    assert np.array_equal(np.load(tmp_path / "result.npy", allow_pickle=True).item().labels, result.labels)
    with pytest.raises(TypeError, match=r"\.labels"):
        np.asarray(result, dtype=np.uint8)


@pytest.mark.parametrize("name", ["run_0.5", "run.old/", "run."])
def test_slices_share_a_folder(net, tmp_path, name):
    result = mh.segment(FRAMES, model=net)
    result[:2].save(f"{tmp_path}/{name}")
    folder = result[2:][2:].save(f"{tmp_path}/{name}")
    assert sorted(int(file.stem) for file in folder.iterdir()) == [0, 1, 4, 5]
    with pytest.raises(ValueError, match="000004"):
        mh.segment(FRAMES[:3], model=net)[1:].save(folder)


def test_tracks_file_names_the_model(tmp_path):
    name = "midway_pico_flow_v2"
    for model in (name, mh.MidwayNetwork.from_pretrained(name)):
        file = mh.track(FRAMES[:2], [(9, 9)], model=model, size=32).save(tmp_path / "tracks.json")
        assert json.loads(file.read_text())["about"]["model"] == name


def test_coco_names_tell_folders_apart(net, tmp_path):
    names = ["left/0.png", "right/0.png"]
    for name in names:
        (tmp_path / name).parent.mkdir()
        Image.fromarray(FRAMES[0]).save(tmp_path / name)
    file = mh.segment([tmp_path / name for name in names], model=net, size=32).save(tmp_path / "coco.json")
    assert [image["file_name"] for image in json.loads(file.read_text())["images"]] == names


def test_saved_points_keep_their_numbers(tmp_path):
    tracker = mh.PointTracker("midway_pico_flow_v2", size=64)
    first, _ = tracker.add(np.float32([[[5, 5]], [[20, 10]]]))
    tracker.remove(first)
    result = tracker.step(FRAMES[0])
    for name in ("tracks.csv", "tracks.json", "tracks.npz"):
        assert Tracks.load(result.save(tmp_path / name)).about["points"] == [2]
