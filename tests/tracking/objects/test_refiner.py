"""The mask refiner with the recommended checkpoint: it completes whole objects, and leaves parts and neighbours."""

import pickle
from importlib.resources import files

import numpy as np
import pytest
import torch
from editing import walking_man
from locations import REAL_DATA
from PIL import Image, ImageDraw
from scipy import ndimage
from task_values import walking

import midway_hub as mh
from midway_hub.batching import Batcher
from midway_hub.inference.moving import function as moving
from midway_hub.inference.objects import tracker as trackers
from midway_hub.tracking.moving.by_features import MotionCues
from midway_hub.tracking.objects import refiner as mask_refiner
from midway_hub.tracking.objects.refiner import bundled_refiner, can_refine, refine_moving
from midway_hub.training.evaluation.propagation_scores import region_similarity

DAVIS = REAL_DATA / "real/davis32"
CPU = torch.device("cpu")
needs_data = pytest.mark.skipif(not DAVIS.is_dir(), reason="needs real videos")


@pytest.fixture(scope="module")
def net():
    return mh.MidwayNetwork.from_pretrained("midway_dinov2_v3")


def davis(video, numbers):
    def read(folder, suffix):
        return [np.array(Image.open(DAVIS / f"{folder}/480p/{video}/{number:05d}.{suffix}")) for number in numbers]

    return np.stack(read("JPEGImages", "jpg")), np.stack(read("Annotations", "png"))


def read_video(path, numbers):
    with mh.open_video(REAL_DATA / path) as video:
        return video.get_frames(numbers)


def refine(net, frames, masks, batch=None):
    images = [torch.from_numpy(frame).permute(2, 0, 1) for frame in frames]
    soft = [torch.from_numpy(mask)[None, None].float() for mask in masks]
    return torch.cat(refine_moving(net, Batcher(CPU, batch), images, soft))[:, 0].numpy()


def test_weights_are_small():
    assert len((files("midway_hub") / mask_refiner.WEIGHTS).read_bytes()) < 10**6
    assert not bundled_refiner(CPU).training


@pytest.mark.whole
def test_only_the_unchanged_encoder_is_refined(net):
    assert can_refine(net)
    assert can_refine(mh.MidwayNetwork.from_pretrained("dinov2_small", dtype="bfloat16"))
    assert not can_refine(mh.MidwayNetwork.from_pretrained("midway_pico"))
    finetuned = mh.MidwayNetwork.from_pretrained("dinov2_small")
    finetuned.encoder().blocks[-1].mlp.fc2.bias.data += 1e-3
    assert not can_refine(finetuned)
    finetuned.encoder().register_state_dict_post_hook(lambda module, state, *_: state.update(dtype=torch.qint8))
    assert not can_refine(finetuned)


@pytest.mark.whole
def test_small_objects_stay_and_batches_agree(net):
    frames = walking_man(3)
    masks = np.zeros(frames.shape[:3], bool)
    masks[:2, 5:80, 5:30] = masks[1, 60:130, 100:150] = masks[:2, 5:8, 150:153] = True
    refined = refine(net, frames, masks)
    np.testing.assert_allclose(refined, refine(net, frames, masks, batch=1), atol=1e-3)
    assert refined[:2, 5:8, 150:153].all()
    assert not refined[2].any()
    assert ((refined[0] > 0.5) != masks[0]).sum() > 100


@pytest.mark.whole
def test_motion_that_is_no_object_keeps_its_mask(net):
    masks = np.zeros((1, 136, 160), np.float32)
    masks[:, 100:130, 20:150] = 0.55  # the pavement
    masks[:, 112:118, 80:90] = 1
    assert (refine(net, walking_man(1), masks)[masks > 0.5] > 0.5).all()


@pytest.mark.whole
def test_tracker_of_an_earlier_release_continues_without_it(net):
    frames = walking_man(2)
    tracker = mh.ObjectTracker(net, size=112)
    tracker.add(mask=np.pad(np.ones((90, 35), bool), ((0, 46), (0, 125))))
    tracker.step(frames[0])
    del tracker._can_refine, tracker._tracks[1]._is_refined, tracker._tracks[1]._refined
    assert pickle.loads(pickle.dumps(tracker)).step(frames[1]).visible.all()


@needs_data
@pytest.mark.whole
def test_legs_and_head_come_back(net):
    frames, (truth,) = davis("camel", [10])
    body = ndimage.distance_transform_edt(ndimage.distance_transform_edt(truth) < 24) < 24
    assert region_similarity(body, truth > 0) < 0.82
    assert region_similarity(refine(net, frames, [body])[0] > 0.5, truth > 0) > 0.87


@needs_data
@pytest.mark.whole
def test_moving_dancer_does_not_spread_to_the_crowd(net):
    frames, truth = davis("breakdance", range(6))
    masks = mh.segment_motion(frames, model=net, progress=False).mask("moving")
    assert np.mean([*map(region_similarity, masks, truth > 0, strict=True)]) > 0.6


@needs_data
@pytest.mark.whole
def test_swung_ball_stays(net):
    frames = read_video("clips/ball_dance.mp4", range(45, 69))
    red, green, blue = frames.astype(int).transpose(3, 0, 1, 2)
    ball = (red > 120) & (red > 1.7 * green) & (red > 2.2 * blue)
    assert mh.segment_motion(frames, model=net, progress=False).mask("moving")[ball].mean() > 0.8


@needs_data
@pytest.mark.whole
def test_bike_that_moves_with_its_rider_stays(net):
    (frame,), (truth,) = davis("bike-packing", [0])
    both = torch.from_numpy(truth > 0)
    bike = torch.from_numpy(truth == 1)
    rough = both.float() - 0.4 * bike  # its class is less certain to move
    cues = MotionCues(flows=None, confirmed=both, saliency=both.float(), errors=None, speed=both.float())
    image = torch.from_numpy(frame).permute(2, 0, 1)
    (mask,) = refine_moving(net, Batcher(CPU), [image], [rough[None, None]], [cues])
    assert (mask[0, 0][bike] > 0.5).float().mean() > 0.85


@needs_data
@pytest.mark.whole
def test_tracked_object_gains_and_its_prompt_stays(net, monkeypatch):
    frames, truth = davis("goat", range(0, 15, 3))
    refined = mh.propagate(frames, truth[0], model=net, progress=False).mask(1)
    monkeypatch.setattr(trackers, "can_refine", lambda net: False)
    plain = mh.propagate(frames, truth[0], model=net, progress=False).mask(1)
    np.testing.assert_array_equal(refined[0], truth[0] > 0)
    assert region_similarity(refined[-1], truth[-1] > 0) > region_similarity(plain[-1], truth[-1] > 0) + 0.01


@needs_data
@pytest.mark.whole
def test_hidden_dog_does_not_take_a_leg_of_the_other(net):
    frames, truth = davis("dogs-jump", range(5, 16))
    labels = mh.propagate(frames, truth[0] * (truth[0] < 3), model=net, progress=False).labels
    assert (labels[-3:][truth[-3:] == 2] == 1).mean() < 0.01


@needs_data
@pytest.mark.slow
def test_runner_does_not_spread_to_those_who_pass_behind(net):
    folder = REAL_DATA / "real/long/objects/bolt"
    areas = mh.propagate(folder / "clip.mp4", folder / "first_mask.png", model=net, end=90, progress=False).areas[:, 0]
    assert np.median(areas[75:]) < 1.5 * np.median(areas[35:50])


@needs_data
@pytest.mark.whole
def test_face_stays_a_face(net):
    frames = read_video("clips/head_turn.mp4", range(0, 23, 2))
    height, width = frames.shape[1:3]
    face = Image.new("1", (width, height))
    ImageDraw.Draw(face).ellipse([0.38 * width, 0.29 * height, 0.48 * width, 0.59 * height], True)
    areas = mh.propagate(frames, np.array(face), model=net, progress=False).areas[:, 0]
    assert 0.7 < areas.min() / areas[0] <= areas.max() / areas[0] < 1.6  # she turns to the camera


@needs_data
@pytest.mark.whole
def test_cell_stays_one_cell(net):
    frames = read_video("real/long/cells/cells_1/clip.mp4", range(0, 48, 4))
    grey = ndimage.gaussian_filter(frames[0, ..., 0].astype(float), 2)
    cells, _ = ndimage.label(grey > grey.mean() + 0.7 * grey.std())
    cell = cells == np.argsort(-np.bincount(cells.ravel()))[4]
    masks = mh.propagate(frames, cell, model=net, progress=False).mask(1)
    assert [ndimage.label(mask)[1] for mask in masks] == [1] * len(frames)
    assert masks.sum(axis=(1, 2)) == pytest.approx(cell.sum(), rel=0.25)


@needs_data
@pytest.mark.whole
def test_mask_with_thin_lines_is_not_refined(net):
    frames, truth = davis("kite-surf", [0])
    tracker = mh.ObjectTracker(net)
    tracker.add(mask=truth[0])
    tracker.step(frames[0])
    assert not tracker._tracks[1]._is_refined


@pytest.mark.whole
def test_fast_leg_is_not_averaged_away(net):
    masks = mh.segment_motion(walking(), model=net, method="features", size=112, progress=False).mask("moving")
    shin = np.linspace((60, 213), (110, 231), 20).round().astype(int)
    assert masks[-1][shin[:, 0], shin[:, 1]].mean() > 0.85


@needs_data
@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:The camera travels")
def test_driving_camera_keeps_its_cyclists(net, monkeypatch):
    files = sorted((REAL_DATA / "real/camvid/val/images").iterdir())[-33:]
    is_cyclist = np.stack([Image.open(file.parents[1] / f"labels/{file.stem}.png") for file in files]) == 10
    refined = mh.segment_motion(files, model=net, progress=False).mask("moving")
    monkeypatch.setattr(moving, "can_refine", lambda net: False)
    plain = mh.segment_motion(files, model=net, progress=False).mask("moving")
    assert refined[is_cyclist].mean() > plain[is_cyclist].mean() - 0.01 > 0
