"""A stream shares one encoder pass between all that it computes, keeps copies, and ends quietly."""

import os
import subprocess
import sys

import numpy as np
import pytest
from locations import MODULES
from small_heads import CORRELATION
from tiny_networks import make_minimal_net
from video_clips import numbered_frame

import midway_hub as mh
from midway_hub import MidwayNetwork, MotionStream
from midway_hub.inference.flow.function import estimate_flow
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.running.flow_baselines import make_peer

DPT = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 4}
CLASSES = {"classes": ["road", "sky"], "palette": [[128, 64, 128], [70, 130, 180]]}
FRAMES = [numbered_frame(number) for number in range(3)]


def count_passes(net):
    """Return the images that each encoder has seen, kept up to date."""
    passes = dict.fromkeys(["student"] if net.config.has_one_encoder else ["student", "teacher"], 0)
    for name in passes:

        def count(module, inputs, name=name):
            passes[name] += len(inputs[0])

        getattr(net, name).patch_embed.register_forward_pre_hook(count)
    return passes


@pytest.mark.parametrize("target_network", ["shared", "ema"])
@pytest.mark.parametrize("flow_head", [DPT, CORRELATION], ids=["dpt", "correlation"])
def test_features_motion_flow_and_classes_share_one_pass_per_frame(target_network, flow_head):
    net = make_minimal_net(target_network=target_network, flow_head=flow_head, segmentation_head=CLASSES)
    flows = list(estimate_flow(net, iter(FRAMES)))
    labels = [mh.segment(frame, model=net).labels for frame in FRAMES]

    passes = count_passes(net)
    stream = MotionStream(net, flow=True, segmentation=True)
    outputs = [stream.push(frame) for frame in FRAMES]
    # Of two encoders, the student sees only source frames.
    assert passes == ({"student": 3} if target_network == "shared" else {"student": 2, "teacher": 3})

    for output, wanted in zip(outputs, labels, strict=True):
        assert (output.labels == wanted).mean() > 0.999
    for output, wanted in zip(outputs[1:], flows, strict=True):
        assert output.motion is not None
        np.testing.assert_allclose(output.flow, wanted.flow, atol=1e-3)


def test_a_flow_head_that_reads_pixels_keeps_its_size_and_adds_no_pass():
    net = MidwayNetwork.from_pretrained("midway_pico_fast")
    passes = count_passes(net)
    stream = MotionStream(net, net.image_processor.with_short_side(32), flow=True)
    *_, last = (stream.push(frame) for frame in FRAMES)
    assert max(passes.values()) == 3
    np.testing.assert_allclose(last.flow, list(estimate_flow(net, FRAMES))[-1].flow, atol=1e-3)


def test_segmentation_needs_its_head():
    with pytest.raises(MissingHeadError, match="segmentation"):
        MotionStream(make_minimal_net(), segmentation=True)


def camera(dtype):
    """Yield the frames in one buffer."""
    buffer = np.empty(FRAMES[0].shape, dtype)
    for frame in FRAMES:
        buffer[:] = frame if dtype == np.uint8 else frame / 255
        yield buffer


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("dtype", [np.uint8, np.float32])
@pytest.mark.parametrize("model", ["midway_pico_fast", "midway_pico", "dis"])
def test_the_caller_may_reuse_its_buffer(model, dtype):
    if model == "dis":
        pytest.importorskip("cv2")
    net = make_peer(model) if model == "dis" else MidwayNetwork.from_pretrained(model)
    wanted = [estimate.flow for estimate in estimate_flow(net, iter(FRAMES))]  # one at a time, as from the camera
    np.testing.assert_allclose([estimate.flow for estimate in estimate_flow(net, camera(dtype))], wanted, atol=0.01)
    if model != "dis":
        stream = MotionStream(net, flow=True)
        np.testing.assert_allclose([stream.push(frame).flow for frame in camera(dtype)][1:], wanted, atol=0.01)


def test_any_callable_is_a_baseline():
    estimates = estimate_flow(lambda first, second: np.full((2, *first.shape[:2]), 3, np.float32), FRAMES)
    assert [estimate.flow.mean() for estimate in estimates] == [3, 3]


UNFINISHED = """
import numpy as np
from midway_hub import MidwayNetwork, MotionStream
from midway_hub import flow
net = MidwayNetwork.from_pretrained("midway_pico_fast")
frames = list(np.random.default_rng(0).integers(0, 256, (3, 64, 64, 3), np.uint8))
stream = MotionStream(net, flow=True)
outputs = [stream.push(frame) for frame in frames]
flows = flow(frames, model=net, stream=True)
next(flows)
"""


@pytest.mark.slow
def test_a_program_that_ends_in_the_middle_of_a_clip_exits_quietly():
    environment = {**os.environ, "PYTHONPATH": MODULES}
    ended = subprocess.run(
        [sys.executable, "-c", UNFINISHED], env=environment, capture_output=True, text=True, check=True
    )
    assert "Traceback" not in ended.stderr
