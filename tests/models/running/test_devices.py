"""Forms of operations that also run on MPS and in half precision, and inference from several threads."""

import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from midway_hub import MidwayNetwork
from midway_hub.models.layers.correlation import global_matching, unit
from midway_hub.models.layers.pooling import adaptive_average_pool
from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.models.running.flow_baselines import DIS, RAFT
from midway_hub.models.running.precision import best_precision, explain_precision


@pytest.mark.parametrize("size", [(1, 1), (2, 2), (3, 3), (6, 6), (2, 5)])
@pytest.mark.parametrize("grid", [(1, 1), (2, 5), (7, 13), (12, 6)])
def test_pooling_by_matrices_is_adaptive_average_pooling(size, grid):
    maps = torch.randn(2, 3, *grid)
    torch.testing.assert_close(adaptive_average_pool(maps, size), F.adaptive_avg_pool2d(maps, size))


def test_global_matching_keeps_its_coordinates_under_bfloat16():
    maps = unit(torch.randn(1, 32, 8, 600))
    expected = global_matching(40 * maps, maps.roll(2, 3))
    with torch.autocast("cpu", torch.bfloat16):
        torch.testing.assert_close(global_matching(40 * maps, maps.roll(2, 3)), expected)


def test_best_is_float16_for_flow_on_a_gpu():
    assert best_precision("cuda", "flow") == torch.float16
    assert explain_precision("cuda:1", "flow").startswith("float16")
    assert best_precision("cpu", "flow") == best_precision("cpu")


def interleaved(function, inputs, module):
    """Call a function in two threads that wait for each other whenever they reach a module."""
    barrier = threading.Barrier(2, timeout=60)

    def wait(*_):
        barrier.wait()

    with module.register_forward_pre_hook(wait), ThreadPoolExecutor(2) as pool:
        return list(pool.map(torch.no_grad()(function), inputs))


@pytest.fixture(scope="module")
def external():
    return MidwayNetwork.from_pretrained("timm:test_vit@untrained")


def test_threads_get_their_own_features_from_an_external_encoder(external):
    def encode(image):
        return external.encode(image, layers=[0]).layers[0]

    images = torch.randn(2, 1, 3, 32, 48)
    together = interleaved(encode, images, external.student.module.blocks[-1])
    torch.testing.assert_close(together, [encode(image) for image in images])


@pytest.mark.parametrize("reads", ["tokens", "keys"])
def test_threads_get_their_own_features_from_a_motion_segmenter(reads):
    net = MotionSegmenter(MotionSegmenterConfig(vit={"timm": "test_vit"}, layers=(0, -1), reads=reads)).eval()
    images = torch.randn(2, 1, 3, 32, 48)
    together = interleaved(net.maps, images, net.student.blocks[-1])
    torch.testing.assert_close(together, [net.maps(image) for image in images])


def test_threads_get_their_own_flow_from_the_raft_baseline():
    raft = RAFT("small", updates=2)
    pairs = np.random.default_rng(0).integers(0, 256, (2, 2, 32, 32, 3), dtype=np.uint8)
    together = interleaved(lambda pair: raft(*pair), pairs, raft.network.update_block)
    np.testing.assert_allclose(together, [raft(*pair) for pair in pairs], atol=1e-3)


def test_an_external_encoder_lists_its_parameters_and_starts_frozen(external):
    net = copy.deepcopy(external)
    expected = sum(parameter.numel() for parameter in net.student.parameters())
    assert net.num_parameters() == sum(parameter.numel() for parameter in net.encoder().parameters()) == expected > 0
    assert not any(parameter.requires_grad for parameter in net.parameters())
    assert net.state_dict().keys() == dict(net.named_parameters()).keys()
    assert all(parameter.requires_grad for parameter in net.requires_grad_(True).parameters())


@pytest.mark.whole
def test_a_network_with_an_external_encoder_is_exported(external):
    images = torch.randn(1, 3, 32, 48)
    exported = torch.export.export(external, (images,), strict=False).module()
    torch.testing.assert_close(exported(images).last_hidden_state, external(images).last_hidden_state)


def test_dis_takes_thin_frames_and_is_the_same_afterwards():
    pytest.importorskip("cv2")
    noise = np.random.default_rng(0).integers(0, 256, (300, 302, 3), dtype=np.uint8)

    def flow(dis, height, width):
        return dis(*(np.ascontiguousarray(noise[:height, shift : shift + width]) for shift in (1, 0)))

    dis = DIS()
    for height, width in [(12, 300), (300, 12), (1, 300), (15, 80), (20, 300), (31, 200), (16, 16), (20, 40)]:
        found = flow(dis, height, width)
        assert found.shape == (2, height, width)
        assert np.isfinite(found).all()
    np.testing.assert_array_equal(flow(dis, 128, 128), flow(DIS(), 128, 128))
