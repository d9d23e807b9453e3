from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch.nn.functional as F
from disc_clips import disc_frames, overlap
from PIL import Image

import midway_hub as mh
from midway_hub.inference.objects.function import PropagateOptions, propagate_mask
from midway_hub.inference.objects.prompts import schedule_prompts
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.objects.protocols import PROTOCOLS, FrameSize

NOISE = np.random.default_rng(0).integers(0, 90, (16, 32, 3), np.uint8)
SCENE = np.array(Image.fromarray(NOISE).resize((128, 64), Image.Resampling.BICUBIC)) + np.uint8([0, 0, 150])
SCENE[20:44, 56:80] = SCENE[20:44, 56:80, ::-1]
FRAMES = np.stack([SCENE[:, 4 * number :][:, :96] for number in range(8)])
TRUTH = FRAMES[..., 0] > FRAMES[..., 2]


@pytest.mark.whole
@pytest.mark.parametrize("name", ["dino", "cropmae"])
def test_flow_carries_masks_between_keyframes(name):
    encoded = []

    def encode(frames):
        encoded.append(frames)
        return F.avg_pool2d(frames, 4)

    protocol = replace(PROTOCOLS[name], size=FrameSize("exact", (64, 96)))
    options = PropagateOptions(TRUTH[0].astype(np.uint8) * 7, keyframes=3)
    results = propagate_mask(encode, open_clip(FRAMES), options, protocol, device="cpu", model="")
    masks = np.stack([result.mask("object 7") for result in results])
    assert len(encoded) == 4  # frames 0, 3, 6 and the last
    assert ((masks & TRUTH).sum((1, 2)) / (masks | TRUTH).sum((1, 2))).min() > 0.9


def test_keyframes_close_up_while_the_flow_loses_an_object():
    encoded = []

    def encode(frames):
        encoded.append(frames)
        return F.avg_pool2d(frames, 4)

    frames = np.array(FRAMES)
    frames[2:][TRUTH[2:]] //= 2
    protocol = replace(PROTOCOLS["dino"], size=FrameSize("exact", (64, 96)))
    options = PropagateOptions(TRUTH[0].astype(np.uint8), keyframes=4)
    results = list(propagate_mask(encode, open_clip(frames), options, protocol, device="cpu", model=""))
    assert (len(results), len(encoded)) == (len(frames), 5)  # frames 0, 1, 2, 6 and the last


def test_only_videos_have_keyframes_by_default(tmp_path):
    net = SimpleNamespace(config=SimpleNamespace(embed_dim=384))
    write_video(tmp_path / "clip.mp4", FRAMES, fps=10)
    with open_clip(tmp_path / "clip.mp4") as video:
        assert PropagateOptions(TRUTH[0]).resolve_keyframes(net, video) == 4
        assert PropagateOptions(TRUTH[0], keyframes=1).resolve_keyframes(net, video) == 1
    assert PropagateOptions(TRUTH[0]).resolve_keyframes(net, open_clip(FRAMES)) == 1


def test_keyframes_are_a_positive_number():
    with pytest.raises(ValueError, match=r"keyframes.*got 0"):
        PropagateOptions(TRUTH[0], keyframes=0)


DISCS, LABELS = disc_frames([{1: (30 + 4 * n, 30), 2: (120 - 3 * n, 65)} for n in range(5)])
QUICK = {"model": "midway_pico", "progress": False}


@pytest.mark.parametrize(("source", "backward"), [(list, False), (list, True), (iter, True)])
@pytest.mark.whole
def test_objects_start_in_their_own_frames(source, backward):
    late = mh.Prompt(mask=LABELS[3] == 2, frame=3, id=2)
    results = mh.propagate(
        source(DISCS), LABELS[1] == 1, prompts=[late], start=1, backward=backward, stream=True, **QUICK
    )
    labels = np.stack([result.labels for result in results])
    assert (labels == 2).any((1, 2)).tolist() == [backward, backward, True, True]
    assert overlap(labels == 1, LABELS[1:] == 1) > 0.8
    assert overlap(labels[0] == 2, LABELS[1] == 2) >= 0.8 * backward


@pytest.mark.parametrize(
    ("options", "value"),
    [
        ({}, "--box"),
        ({"box": (1, 2, 30, 40), "query_frame": 9}, "9"),
        ({"box": "1,2,30,40@3", "every": 2}, "3"),
        ({"box": "200,2,300,40@4"}, "200"),
        ({"points": (170, 5)}, "170"),
        ({"box": (1, 2, 30, 40), "protocol": "dino"}, "protocol"),
        ({"mask": LABELS[0, :50]}, "50×160"),
    ],
)
def test_bad_prompts_are_refused_before_the_first_frame(options, value):
    with pytest.raises(ValueError, match=value):
        mh.propagate(DISCS, stream=True, **options, **QUICK)


def test_prompt_after_the_end_of_an_iterator():
    with pytest.raises(ValueError, match="9"):
        list(mh.propagate(iter(DISCS), LABELS[0], query_frame=9, stream=True, **QUICK))


def test_class_maps_and_protocol_options_select_label_propagation():
    def uses_protocol(mask, **options):
        return PropagateOptions(mask, **options).protocol_mask(open_clip(DISCS)) is not None

    assert not uses_protocol(LABELS[0])
    assert uses_protocol(LABELS[0], keyframes=1)
    assert uses_protocol(LABELS[0], features="teacher")
    assert uses_protocol(LABELS[0], layer=-1)
    assert uses_protocol(LABELS[0] > 0)
    assert uses_protocol(LABELS[0] + 1)
    assert uses_protocol(np.indices((96, 160))[1] // 16)


@pytest.mark.parametrize("prompt", [{"box": (2, 2, 30, 40)}, {"query_frame": 1}, {"tracker": True}])
def test_default_keywords_allow_the_tracker(prompt):
    clip = open_clip(DISCS)
    assert PropagateOptions(LABELS[0], features="teacher", layer=-1, **prompt).protocol_mask(clip) is None
    with pytest.raises(ValueError, match="layer"):
        PropagateOptions(LABELS[0], layer=0, **prompt).protocol_mask(clip)


def test_named_protocol_keeps_stored_ids(tmp_path):
    indexed = Image.fromarray(LABELS[0])
    indexed.putpalette([128, 128, 128, 0, 0, 0, 255, 0, 0])  # object 1 is black
    indexed.save(tmp_path / "mask.png")
    large = np.uint8([0, 1, 80])[LABELS[0]]
    large[:12, -12:] = 255
    cells = np.pad(np.arange(1, 65, dtype=np.uint8).reshape(8, 8).repeat(3, 0).repeat(3, 1), 20)

    cases = [([tmp_path / "mask.png"], LABELS[0]), (indexed, LABELS[0]), (large, large), (cells, cells)]
    for mask, expected in [*cases, (np.uint8(255) * (LABELS[0] == 1), LABELS[0] == 1)]:
        (prompt,) = PropagateOptions(mask, protocol="dino").all_prompts
        np.testing.assert_array_equal(prompt.mask.labels, expected)


def test_skipped_id_has_an_empty_mask():
    result = mh.propagate(DISCS[:2], np.uint8([0, 1, 3])[LABELS[0]], protocol="dino", size=32, **QUICK)
    assert [result.mask(each).any() for each in (1, 2, "object 2", 3)] == [True, False, False, True]
    with pytest.raises(ValueError, match="4"):
        result.mask(4)


@pytest.mark.parametrize("count", [2, 3, 4, 5])
@pytest.mark.parametrize("dtype", [bool, np.float32])
def test_stack_has_one_object_per_mask(count, dtype):
    labels = np.arange(count + 1).repeat(10)[None].repeat(20, 0)
    stack = (labels == np.arange(1, count + 1)[:, None, None]).astype(dtype)
    for mask in (stack, stack[:, None]):
        np.testing.assert_array_equal(mh.Prompt(mask=mask).mask.labels, labels)


def test_mask_planes_states_the_reading(caplog):
    mask = np.zeros((3, *LABELS[0].shape), np.float32)
    mask[0, :20] = mask[1, 10:30] = mask[2, 40:50] = 1
    for planes, count in (("colours", 4), ("objects", 3)):
        result = next(mh.propagate(DISCS, mask, mask_planes=planes, protocol="dino", size=32, stream=True, **QUICK))
        assert result.labels.max() == count
    assert "mask_planes" not in caplog.text
    with pytest.raises(ValueError, match="rgb"):
        mh.propagate(DISCS, mask, mask_planes="rgb", **QUICK)
    with pytest.raises(ValueError, match=r"\(2, 96"):
        mh.propagate(DISCS, mask[:2], mask_planes="colours", **QUICK)


def test_class_map_names_its_algorithm(caplog):
    mh.propagate(DISCS, LABELS[0] + 1, stream=True, **QUICK)
    assert "--tracker" in caplog.text
    assert PropagateOptions(LABELS[0] + 1, tracker=True).protocol_mask(open_clip(DISCS)) is None
    with pytest.raises(ValueError, match="keyframes"):
        PropagateOptions(LABELS[0], tracker=True, keyframes=1)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("later", "object_id", "warns"), [(2, None, False), (1, None, True), (1, 1, False), (1, 2, True)]
)
def test_taking_over_an_object_warns(later, object_id, warns, caplog):
    prompt = mh.Prompt(mask=LABELS[1] == later, frame=1, id=object_id)
    mh.propagate(DISCS[:2], LABELS[0] == 1, prompts=[prompt], **QUICK)
    assert ("id=1" in caplog.text) == warns


def test_excluding_click_joins_a_box():
    schedule, _ = schedule_prompts(PropagateOptions(box="1=2,2,30,40", points="1=not 5,6").all_prompts, 0)
    assert (schedule[0][1].box.tolist(), schedule[0][1].exclude.tolist()) == ([2, 2, 30, 40], [[5, 6]])
    with pytest.raises(ValueError, match="object 2"):
        mh.propagate(DISCS, box="1=2,2,30,40", points="2=not 5,6", **QUICK)


@pytest.mark.whole
def test_object_is_absent_in_other_shots():
    with mh.open_video(mh.sample_clip()) as video:
        frames = video.get_frames([225, 226, 100, 245, 227])
    bicycle = np.zeros(frames.shape[1:3], bool)
    bicycle[60:200, 300:520] = True
    result = mh.propagate(frames, bicycle, size=160, progress=False)
    assert result.visible[:, 0].tolist() == [True, True, False, False, True]
    assert overlap(result.mask(1)[-1], bicycle) > 0.6
