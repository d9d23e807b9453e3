"""Tests of the probes that run during pretraining."""

import math
import re
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from pydantic import ValidationError
from small_scenes import FEW_TILES
from tiny_networks import make_deep_net, make_tiny_net

from midway_hub import MidwayNetwork
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD
from midway_hub.training.evaluation.probes.recognition import score_labels
from midway_hub.training.evaluation.probes.scenes import (
    HeldOutPairs,
    ProbeSettings,
    effective_rank,
    held_out_pairs,
    measure_scenes,
    patch_labels,
    read_labelled_folder,
)
from midway_hub.training.evaluation.probes.tokens import prediction_error

PAIRS = 3
PROBES = ("coarse_flow", "prediction", "dense", "rank")


def probe(name, network, pairs, images=None, **settings):
    return measure_scenes(network, pairs, ProbeSettings(**{each: each == name for each in PROBES}, **settings), images)


def rendered(*, height: int = 64, width: int = 80, shift: int = 16) -> SimpleNamespace:
    """Noise that moves to the right by `shift` pixels; the left half of the first frame is class 0, the right 1."""
    generator = torch.Generator().manual_seed(0)
    wide = torch.randint(256, (PAIRS, 3, height, width + shift), generator=generator, dtype=torch.uint8)
    flow = torch.zeros(PAIRS, 2, height, width)
    flow[:, 0] = shift
    labels = torch.zeros(PAIRS, height, width, dtype=torch.uint8)
    labels[..., width // 2 :] = 1
    return SimpleNamespace(
        first=wide[..., shift:],
        second=wide[..., :width],
        flow=flow,
        occluded=torch.zeros(PAIRS, height, width, dtype=torch.bool),
        labels=labels,
    )


@pytest.fixture(scope="module")
def pairs() -> HeldOutPairs:
    return held_out_pairs(rendered())


class Pixels(MidwayNetwork):
    """A network whose teacher features are the pixels of each patch."""

    def encode(self, images, **options):
        features = super().encode(images, **options)
        patches = torch.nn.functional.pixel_unshuffle(getattr(images, "pixels", images), self.config.patch_size)
        return SimpleNamespace(last=patches, cls=features.cls, layers=features.layers)


def pixel_network(**changes) -> MidwayNetwork:
    net = make_tiny_net(**changes)
    net.__class__ = Pixels
    return net


# -- held-out data -------------------------------------------------------------------------------------------------


def test_pairs_are_normalised_and_centre_cropped():
    world = rendered(height=50, width=70)
    made = held_out_pairs(world, size=40)
    assert made.source.shape == (PAIRS, 3, 32, 32)
    assert made.flow.shape == (PAIRS, 2, 32, 32)
    expected = world.first[:, :, 9 + 5, 19 + 7].double() / 255
    expected = (expected - torch.tensor(IMAGENET_MEAN)) / torch.tensor(IMAGENET_STD)
    torch.testing.assert_close(made.source[:, :, 5, 7].double(), expected, rtol=0, atol=1e-6)


def test_occluded_and_leaving_pixels_are_not_visible():
    world = rendered(height=32, width=48)
    world.occluded[:, :4] = True
    visible = held_out_pairs(world, size=32).visible
    assert not visible[:, :, 16:].any()
    assert not visible[:, :4].any()
    assert visible[:, 4:, :16].all()


def test_frames_smaller_than_a_patch_raise():
    with pytest.raises(ValueError, match=r"\(12, 80\) .*16 pixels"):
        held_out_pairs(rendered(height=12))


@pytest.mark.whole
def test_probe_on_rendered_scenes():
    from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds, render_pairs

    made = held_out_pairs(render_pairs(WorldSettings(size=(64, 64), textures=FEW_TILES), held_out_seeds(2)))
    assert made.source.shape == (2, 3, 64, 64)
    found = probe("coarse_flow", make_tiny_net(), made, perturbation_worlds=0)
    assert found["coarse_flow/all/zero/epe"] > 0


# -- coarse flow ---------------------------------------------------------------------------------------------------


def test_pixel_matching_recovers_exact_shift(pairs):
    found = probe("coarse_flow", pixel_network(), pairs, perturbation_worlds=1, perturbation_draws=1, batch_size=2)
    assert found["coarse_flow/all/zero/epe"] == pytest.approx(16)
    assert found["coarse_flow/all/matching/epe"] == 0
    assert found["coarse_flow/all/matching/epe_over_zero"] == 0
    assert found["coarse_flow/matching/hit_0.5"] == 1
    assert found["coarse_flow/zero/hit_0.5"] == 0


def test_coarse_flow_is_scored_per_level(pairs):
    found = probe("coarse_flow", make_deep_net(), pairs, perturbation_worlds=2, perturbation_draws=1)
    for level in (8, 5, 2):
        for number in ("epe", "hit_0.5", "hit_1", "hit_2", "epe_over_zero"):
            assert math.isfinite(found[f"coarse_flow/level_{level}/{number}"])
        ratio = found[f"coarse_flow/level_{level}/epe"] / found["coarse_flow/zero/epe"]
        assert found[f"coarse_flow/level_{level}/epe_over_zero"] == pytest.approx(ratio)


def test_correct_perturbation_peaks_have_zero_error(pairs):
    class MovesRight(torch.nn.Module):
        def predict(self, motion, source):
            grid = source[:, 1:].unflatten(1, (4, 5)).roll(1, dims=2)
            return torch.cat([source[:, :1], grid.flatten(1, 2)], dim=1)

    net = make_deep_net()
    motions = list(map(net.infer_motion, pairs.source.split(1), pairs.target.split(1), strict=True))
    net.dynamics.levels["5"] = MovesRight()
    remembered = iter(motions)
    net.infer_motion = lambda source, target: next(remembered)
    found = probe("coarse_flow", net, pairs, perturbation_draws=2)
    assert found["coarse_flow/level_5/epe"] == 0
    assert found["coarse_flow/level_5/hit_0.5"] == 1


# -- prediction ----------------------------------------------------------------------------------------------------


@torch.no_grad()
def test_prediction_errors_match_cosine_formula(pairs):
    net = make_deep_net()
    found = probe("prediction", net, pairs, batch_size=2)
    motion = net.infer_motion(pairs.source, pairs.target)
    source, target = (
        net.encode(frames, layers=[8, 5, 2], output_format="tokens").layers for frames in (pairs.source, pairs.target)
    )
    other = net.infer_motion(pairs.source.roll(1, 0), pairs.target.roll(1, 0))
    guesses = {
        "error": motion.predicted,
        "trivial": source,
        "other_motion": net.predict(pairs.source, other),
        "other_source": net.predict(pairs.source.roll(1, 0), motion),
    }
    for index, level in enumerate((8, 5, 2)):
        for name, guess in guesses.items():
            cosines = [
                float(guess[index][b, n] @ target[index][b, n] / guess[index][b, n].norm() / target[index][b, n].norm())
                for b in range(PAIRS)
                for n in range(1, 21)
            ]
            assert found[f"prediction/level_{level}/{name}"] == pytest.approx(2 - 2 * np.mean(cosines), abs=1e-4)


def test_trivial_error_is_zero_on_static_scenes():
    made = held_out_pairs(rendered(shift=0))
    assert probe("prediction", make_tiny_net(), made)["prediction/level_2/trivial"] == pytest.approx(0, abs=1e-6)


def test_opposite_features_have_maximal_error():
    features = torch.randn(2, 5, 8)
    assert prediction_error(-features, features).tolist() == pytest.approx([4, 4])


def test_probes_on_network_without_dynamics(pairs):
    net = make_tiny_net(dynamics=False)
    assert probe("prediction", net, pairs) == {}
    found = probe("coarse_flow", net, pairs)
    assert "coarse_flow/all/matching/epe" in found
    assert not any("level" in name for name in found)


# -- rank ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("spectrum", "rank"), [([1, 1, 1, 1], 4), ([5, 0, 0, 0], 1), ([2, 2, 0, 0], 2), ([3, 1, 0, 0], 4 / 3**0.75)]
)
def test_effective_rank_of_known_spectra(spectrum, rank):
    left, _ = torch.linalg.qr(torch.randn(20, 4, dtype=torch.double))
    right, _ = torch.linalg.qr(torch.randn(4, 4, dtype=torch.double))
    features = left @ torch.diag(torch.tensor(spectrum, dtype=torch.double)) @ right
    assert effective_rank(features) == pytest.approx(rank)


def test_collapsed_features_have_rank_one():
    features = torch.randn(8).expand(50, 8) + 1e-6 * torch.randn(50, 8)
    assert effective_rank(features) == pytest.approx(1, abs=1e-3)


def test_zero_features_have_rank_one():
    assert effective_rank(torch.zeros(5, 3)) == 1


def test_cls_rank_uses_both_frames(pairs):
    net = make_tiny_net()
    found = probe("rank", net, pairs, batch_size=2)
    both = torch.cat([net.encode(pairs.source).cls, net.encode(pairs.target).cls])
    assert found["rank/cls"] == pytest.approx(effective_rank(both))
    assert 1 < found["rank/patches"] <= 48


# -- read-outs -----------------------------------------------------------------------------------------------------


def test_accuracy_and_miou_match_worked_example():
    scores = score_labels(4, [(np.array([0, 0, 1, 1, 1]), np.array([0, 1, 1, 1, 0]))])
    assert scores.accuracy == pytest.approx(100 * 3 / 5)
    assert scores.miou == pytest.approx(100 * (1 / 3 + 2 / 4) / 2)  # classes 2 and 3 do not occur


def test_patch_label_is_the_majority_class():
    labels = torch.tensor([[[0, 0, 255, 255], [2, 0, 255, 1], [255, 255, 1, 2], [255, 255, 2, 2]]])
    assert patch_labels(labels, 2).tolist() == [[[0, 1], [255, 2]]]


def test_fully_unlabelled_frames_raise():
    with pytest.raises(ValueError, match="every label is 255"):
        patch_labels(torch.full((1, 4, 4), 255), 2)


def test_dense_probe_recovers_encoded_labels(pairs):
    labels = torch.randint(3, (8, 4, 5)).repeat_interleave(16, 1).repeat_interleave(16, 2)
    frames = torch.stack([(labels == 0).float(), (labels == 1).float(), (labels == 2).float()], dim=1)
    found = probe("dense", pixel_network(), pairs, (frames, labels), neighbors=3, batch_size=3)
    assert found["dense/knn/accuracy"] == 1
    assert found["dense/linear/miou"] == 1
    assert found["dense/majority/accuracy"] < 0.6
    shuffled = (frames, labels[torch.randperm(8)].flip(1))
    lost = probe("dense", pixel_network(), pairs, shuffled, neighbors=3)
    assert lost["dense/linear/accuracy"] < 0.7


def test_dense_probe_needs_two_frames(tmp_path):
    images, labels = labelled_folder(tmp_path)
    (labels / "city/0.png").unlink()
    with pytest.raises(ValueError, match=r"1 of the 3 images.*at least 2"):
        read_labelled_folder(images, labels)


# -- labelled folders ----------------------------------------------------------------------------------------------


def labelled_folder(root, *, mode: str = "L", size: tuple[int, int] = (80, 48)):
    for name in ("images/city", "labels/city"):
        (root / name).mkdir(parents=True)
    for index in range(2):
        Image.new("RGB", (80, 48), (40 * index, 100, 200)).save(root / f"images/city/{index}.jpg")
        Image.new(mode, size, 3 + index if mode == "L" else None).save(root / f"labels/city/{index}.png")
    Image.new("RGB", (80, 48)).save(root / "images/unlabelled.jpg")
    return root / "images", root / "labels"


def test_images_are_paired_with_label_maps(tmp_path):
    frames, label_maps = read_labelled_folder(*labelled_folder(tmp_path), size=40)
    assert frames.shape == (2, 3, 32, 32)
    assert [labels.unique().tolist() for labels in label_maps] == [[3], [4]]
    red = frames[:, 0].mean((1, 2)) * IMAGENET_STD[0] + IMAGENET_MEAN[0]
    assert (red * 255).tolist() == pytest.approx([0, 40], abs=2)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mode": "RGB"}, r"mode RGB\)"),
        ({"size": (40, 48)}, r"\(40, 48\) pixels.*\(80, 48\)"),
    ],
)
def test_invalid_label_maps_raise(tmp_path, options, message):
    with pytest.raises(ValueError, match=message):
        read_labelled_folder(*labelled_folder(tmp_path, **options))


def test_unlabelled_training_half_raises(tmp_path):
    images, labels = labelled_folder(tmp_path)
    Image.new("L", (80, 48), 255).save(labels / "city/0.png")
    with pytest.raises(ValueError, match=re.escape(str(labels))):
        read_labelled_folder(images, labels)


def test_missing_folders_or_labels_raise(tmp_path):
    images, _ = labelled_folder(tmp_path)
    with pytest.raises(FileNotFoundError, match="nowhere not found"):
        read_labelled_folder(images, tmp_path / "nowhere")
    with pytest.raises(ValueError, match=r"3 images.*label map"):
        read_labelled_folder(images, images)


# -- the suite -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", PROBES)
def test_only_enabled_probes_run(pairs, name):
    assert {key.split("/")[0] for key in probe(name, make_tiny_net(), pairs, perturbation_worlds=0)} == {name}


def test_probes_share_one_pass(pairs):
    net = make_tiny_net()
    passes = []
    for side in ("student", "teacher"):
        net.encoder(side).blocks[0].register_forward_hook(lambda *_, side=side: passes.append(side))
    measure_scenes(net, pairs, ProbeSettings(perturbation_worlds=0))
    assert sorted(passes) == ["student", "teacher"]


def test_probe_metrics_are_finite_and_prefixed(pairs):
    found = measure_scenes(make_tiny_net(), pairs, ProbeSettings(perturbation_worlds=1, perturbation_draws=1))
    assert {name.split("/")[0] for name in found} == {"coarse_flow", "prediction", "dense", "rank"}
    assert all(isinstance(value, float) and math.isfinite(value) for value in found.values())


def test_probes_are_deterministic_without_side_effects(pairs):
    net = make_tiny_net(drop_path_rate=0.2)
    before = {name: value.clone() for name, value in net.state_dict().items()}
    settings = ProbeSettings(perturbation_worlds=1, perturbation_draws=1)
    state = torch.get_rng_state()
    first, again = measure_scenes(net, pairs, settings), measure_scenes(net, pairs, settings)
    assert torch.equal(state, torch.get_rng_state())
    assert all(torch.equal(before[name], value) for name, value in net.state_dict().items())
    assert not any(parameter.grad is not None for parameter in net.parameters())
    assert first == again


def test_dense_probe_uses_labelled_folder(pairs, tmp_path):
    images = read_labelled_folder(*labelled_folder(tmp_path), size=32)
    assert probe("dense", make_tiny_net(), pairs, images)["dense/majority/accuracy"] == 0  # classes 3, then 4


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"images": "somewhere"}, "both images and labels"),
        ({"worlds": 1}, "greater than or equal to 2"),
        ({"every": 10}, "Extra inputs are not permitted"),
    ],
)
def test_invalid_settings_raise(values, message):
    with pytest.raises(ValidationError, match=message):
        ProbeSettings(**values)
