"""Tests of CMP's losses and modules against reference formulas and worked examples."""

import numpy as np
import pytest
import torch
from small_methods import LINE, double, make

from midway_hub.training.methods import make_method
from midway_hub.training.methods.baselines.cmp import bin_loss, draw_guides, expected_flow, quantise_flow


def test_flow_quantisation_round_trip():
    flow = torch.tensor([-60.0, -50.0, -49.5, 0.0, 49.9, 80.0])
    assert quantise_flow(flow, largest=50, bins=99).tolist() == [0, 0, 0, 49, 98, 98]
    middles = -50 + (torch.arange(99) + 0.5) * 100 / 99
    logits = torch.full((1, 2, 99, 3, 33), -1e4)
    wanted = middles.view(1, 1, 3, 33).expand(1, 2, 3, 33)
    logits.scatter_(2, quantise_flow(wanted, largest=50, bins=99)[:, :, None], 0.0)
    torch.testing.assert_close(expected_flow(logits, 50.0), wanted)


def test_bin_loss_matches_reference():
    logits, flow = double(2, 2, 9, 3, 4), 4 * double(2, 2, 3, 4, seed=1)
    valid = double(2, 3, 4, seed=2) > 0
    terms = []
    for b, y, x in valid.nonzero().tolist():
        each = [
            -float(logits[b, axis, :, y, x].log_softmax(0)[quantise_flow(flow[b, axis, y, x], largest=5, bins=9)])
            for axis in (0, 1)
        ]
        terms.append(sum(each))
    assert bin_loss(logits, flow, valid, largest=5).item() == pytest.approx(np.mean(terms), rel=1e-9)


def guides_of(flow, valid=None, **options):
    valid = np.ones(flow.shape[1:], bool) if valid is None else valid
    settings = {"background_ratio": 1e-9, "distance": 11, "most": None, **options}
    return draw_guides(flow, valid, np.random.default_rng(0), **settings)


def test_guides_at_region_centres():
    flow = np.zeros((2, 60, 80), np.float32)
    flow[0, 20:41, 30:51] = 9
    guides = np.array([place for place in np.argwhere(guides_of(flow)) if tuple(place) != (29, 39)])  # the grid's one
    inside = [(y, x) for y, x in guides.tolist() if 20 <= y <= 40 and 30 <= x <= 50]
    assert inside
    assert all(abs(y - 30) <= 3 and abs(x - 40) <= 3 for y, x in inside)
    apart = [max(abs(a - b)) for i, a in enumerate(guides) for b in guides[:i]]
    assert min(apart, default=99) >= 5


def test_invalid_flow_creates_no_edges():
    flow, valid = np.full((2, 60, 80), 9, np.float32), np.ones((60, 80), bool)
    flow[:, 20:41, 30:51], valid[20:41, 30:51] = 0, False  # as flow that is not known comes
    everywhere = np.full((2, 60, 80), 9, np.float32)
    assert np.array_equal(guides_of(flow, valid), guides_of(everywhere, valid))


def test_guide_grid_centring_limit_and_validity():
    still = np.zeros((2, 50, 50), np.float32)
    grid = guides_of(still, background_ratio=1 / 100)
    rows, columns = (sorted({int(v) for v in axis}) for axis in np.nonzero(grid))
    assert rows == columns == [4, 14, 24, 34, 44]
    assert guides_of(still, background_ratio=1 / 100, most=7).sum() == 7
    valid = np.ones((50, 50), bool)
    valid[:25] = False
    assert not guides_of(still, valid, background_ratio=1 / 100)[:25].any()


def test_logits_use_flow_only_at_guides():
    method = make("cmp", features=16, decoder_width=16, bins=9, largest_flow=8, guide_distance=5, background_ratio=0.02)
    network = method.network.eval()
    image, flow = torch.randn(1, 3, 32, 32), torch.randn(1, 2, 32, 32)
    guides = torch.zeros(1, 32, 32, dtype=torch.bool)
    guides[0, 8, 8] = True
    other = flow.clone()
    other[..., 9:] += 4
    torch.testing.assert_close(network.logits(image, flow, guides), network.logits(image, other, guides))
    other[..., 8, 8] += 4
    assert (network.logits(image, flow, guides) - network.logits(image, other, guides)).abs().max() > 1e-5
    assert network.logits(image, flow, guides).shape == (1, 2, 9, 32, 32)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("name", "laterals", "merge", "sides"),
    [
        ("demo", [(256, 128), (64, 32)], [(384, 128), (160, 64)], [32, 16]),  # a ResNet's stem and first stage
        ("skip", [(1024, 128), (512, 64)], [(384, 128), (192, 64)], [8, 8]),  # runs stored before there was `demo`
    ],
)
def test_skip_decoder_shapes(name, laterals, merge, sides):
    torch.manual_seed(0)
    method = make_method("cmp", {"decoder": name}, {"timm": "resnet50", "output_stride": 8}, LINE)
    decoder = method.network.decoder.eval()
    assert [(layer[0].in_channels, layer[0].out_channels) for layer in decoder.laterals] == laterals
    assert [(layer[0].in_channels, layer[0].out_channels) for layer in decoder.merge] == merge
    maps = method.network.backbone.maps(torch.randn(1, 3, 64, 64))
    assert [each.shape[-1] for each in maps[:2]] == sides
    assert decoder(torch.randn(1, 272, 8, 8), maps).shape == (1, 198, sides[0], sides[0])


def test_loss_stride_samples_the_full_loss():
    network = make("cmp", loss_stride=3, bins=9, largest_flow=4, features=8, decoder_width=8).network.eval()
    flow = 2 * torch.randn(2, 2, 16, 16)
    valid = torch.rand(2, 16, 16) > 0.2
    image = torch.randn(2, 3, 16, 16)
    with torch.random.fork_rng(devices=()):
        guides = network.sample_guides(flow, valid)

    loss = network({"image": image[:, None], "flow/0/1": flow, "valid/0/1": valid}).losses["bins"]
    sampled = (each[..., ::3, ::3] for each in (network.logits(image, flow, guides), flow, valid))
    torch.testing.assert_close(loss, bin_loss(*sampled, largest=4))
