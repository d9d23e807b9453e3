"""Tests of the probes that run during pretraining."""

import math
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
from midway_hub.training.evaluation.pretraining import (
    CoarseFlowProbe,
    DenseProbe,
    HeldOutPairs,
    LabelledFrames,
    PredictionProbe,
    ProbeSettings,
    RankProbe,
    classification_scores,
    effective_rank,
    held_out_pairs,
    knn_predict,
    linear_predict,
    make_probes,
    patch_labels,
    prediction_error,
    read_labelled_folder,
    run_probes,
)

PAIRS = 3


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
        patches = torch.nn.functional.pixel_unshuffle(images, self.config.patch_size)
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
    found = CoarseFlowProbe(made, perturbation_pairs=0)(make_tiny_net())
    assert found["coarse_flow/all/zero/epe"] > 0


# -- coarse flow ---------------------------------------------------------------------------------------------------


def test_pixel_matching_recovers_exact_shift(pairs):
    found = CoarseFlowProbe(pairs, perturbation_pairs=1, draws=1, batch_size=2)(pixel_network())
    assert found["coarse_flow/all/zero/epe"] == pytest.approx(16)
    assert found["coarse_flow/all/matching/epe"] == 0
    assert found["coarse_flow/all/matching/epe_over_zero"] == 0
    assert found["coarse_flow/matching/hit_0.5"] == 1
    assert found["coarse_flow/zero/hit_0.5"] == 0


def test_coarse_flow_is_scored_per_level(pairs):
    found = CoarseFlowProbe(pairs, perturbation_pairs=2, draws=1)(make_deep_net())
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
    motions = [net.infer_motion(pair.source, pair.target) for pair in pairs.batches(1, torch.device("cpu"))]
    net.dynamics.levels["5"] = MovesRight()
    remembered = iter(motions)
    net.infer_motion = lambda source, target: next(remembered)
    found = CoarseFlowProbe(pairs, draws=2)(net)
    assert found["coarse_flow/level_5/epe"] == 0
    assert found["coarse_flow/level_5/hit_0.5"] == 1


# -- prediction ----------------------------------------------------------------------------------------------------


@torch.no_grad()
def test_prediction_errors_match_cosine_formula(pairs):
    net = make_deep_net()
    found = PredictionProbe(pairs, batch_size=2)(net)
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
    assert PredictionProbe(made)(make_tiny_net())["prediction/level_2/trivial"] == pytest.approx(0, abs=1e-6)


def test_opposite_features_have_maximal_error():
    features = torch.randn(2, 5, 8)
    assert prediction_error(-features, features).tolist() == pytest.approx([4, 4])


def test_probes_on_network_without_dynamics(pairs):
    net = make_tiny_net(dynamics=False)
    assert PredictionProbe(pairs)(net) == {}
    found = CoarseFlowProbe(pairs)(net)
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
    found = RankProbe(pairs, batch_size=2)(net)
    both = torch.cat([net.encode(pairs.source).cls, net.encode(pairs.target).cls])
    assert found["rank/cls"] == pytest.approx(effective_rank(both))
    assert 1 < found["rank/patches"] <= 48


# -- read-outs -----------------------------------------------------------------------------------------------------


def test_knn_weights_votes_by_similarity():
    train = torch.tensor([[1.0, 0.0], [0.9, 0.1], [0.0, 1.0], [0.1, 0.9], [-1.0, 0.0]])
    labels = torch.tensor([0, 0, 1, 1, 2])
    test = torch.tensor([[5.0, 0.5], [0.2, 2.0], [-3.0, 0.1]])
    assert knn_predict(train, labels, test, k=1, classes=3).tolist() == [0, 1, 2]
    assert knn_predict(train, labels, test, k=3, classes=3).tolist() == [0, 1, 2]
    # one neighbour at cosine 1 outweighs two at cosine 0.8: exp(0 / 0.07) against 2 · exp(-0.2 / 0.07) = 0.11
    close = torch.tensor([[1.0, 0.0], [0.8, 0.6], [0.8, -0.6]])
    assert knn_predict(close, torch.tensor([1, 0, 0]), torch.tensor([[1.0, 0.0]]), k=3, classes=2).tolist() == [1]


def test_knn_caps_k_at_training_size():
    assert knn_predict(torch.eye(2), torch.tensor([1, 1]), torch.eye(2), k=10, classes=2).tolist() == [1, 1]


def test_linear_probe_separates_clusters():
    centres = torch.randn(4, 16)
    labels = torch.arange(4).repeat(50)
    features = 3 * centres[labels] + 0.3 * torch.randn(200, 16) + 100
    predicted = linear_predict(features[:100], labels[:100], features[100:], classes=4)
    assert (predicted == labels[100:]).all()


def test_classifiers_fail_on_random_labels():
    features, labels = torch.randn(600, 16), torch.randint(4, (600,))
    for predict in (knn_predict, linear_predict):
        right = (predict(features[:300], labels[:300], features[300:], classes=4) == labels[300:]).float().mean()
        assert right < 0.4


def test_ridge_solution_minimises_its_objective():
    train, labels = torch.randn(30, 3, dtype=torch.double), torch.randint(2, (30,))
    inputs = (train - train.mean(0)) / train.std(0, correction=0)
    wanted = torch.nn.functional.one_hot(labels, 2).double()
    weight = torch.zeros(4, 2, dtype=torch.double, requires_grad=True)
    optimizer = torch.optim.LBFGS([weight], max_iter=200, tolerance_grad=1e-12, line_search_fn="strong_wolfe")

    def objective() -> torch.Tensor:
        optimizer.zero_grad()
        error = (inputs @ weight[:3] + weight[3] - wanted).square().mean(0).sum() + 0.5 * weight[:3].square().sum()
        error.backward()
        return error

    optimizer.step(objective)
    test = torch.randn(500, 3, dtype=torch.double)
    scores = ((test - train.mean(0)) / train.std(0, correction=0)) @ weight[:3] + weight[3]
    assert linear_predict(train, labels, test, ridge=0.5, classes=2).tolist() == scores.argmax(1).tolist()


def test_accuracy_and_miou_match_worked_example():
    scores = classification_scores(torch.tensor([0, 0, 1, 1, 1]), torch.tensor([0, 1, 1, 1, 0]), classes=4)
    assert scores["accuracy"] == pytest.approx(3 / 5)
    assert scores["miou"] == pytest.approx((1 / 3 + 2 / 4) / 2)  # classes 2 and 3 do not occur


def test_patch_label_is_the_majority_class():
    labels = torch.tensor([[[0, 0, 255, 255], [2, 0, 255, 1], [255, 255, 1, 2], [255, 255, 2, 2]]])
    assert patch_labels(labels, 2).tolist() == [[[0, 1], [255, 2]]]


def test_fully_unlabelled_frames_raise():
    with pytest.raises(ValueError, match="every label is 255"):
        patch_labels(torch.full((1, 4, 4), 255), 2)


def test_dense_probe_recovers_encoded_labels():
    labels = torch.randint(3, (8, 4, 5)).repeat_interleave(16, 1).repeat_interleave(16, 2)
    frames = torch.stack([(labels == 0).float(), (labels == 1).float(), (labels == 2).float()], dim=1)
    found = DenseProbe(LabelledFrames(frames, labels), neighbors=3, batch_size=3)(pixel_network())
    assert found["dense/knn/accuracy"] == 1
    assert found["dense/linear/miou"] == 1
    assert found["dense/majority/accuracy"] < 0.6
    shuffled = LabelledFrames(frames, labels[torch.randperm(8)].flip(1))
    lost = DenseProbe(shuffled, neighbors=3)(pixel_network())
    assert lost["dense/linear/accuracy"] < 0.7


def test_dense_probe_needs_two_frames():
    with pytest.raises(ValueError, match=r"at least 2 labelled frames.*got 1"):
        DenseProbe(LabelledFrames(torch.zeros(1, 3, 16, 16), torch.zeros(1, 16, 16, dtype=torch.long)))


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
    data = read_labelled_folder(*labelled_folder(tmp_path), size=40)
    assert data.frames.shape == (2, 3, 32, 32)
    assert [labels.unique().tolist() for labels in data.labels] == [[3], [4]]
    red = data.frames[:, 0].mean((1, 2)) * IMAGENET_STD[0] + IMAGENET_MEAN[0]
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


def test_missing_folders_or_labels_raise(tmp_path):
    images, _ = labelled_folder(tmp_path)
    with pytest.raises(FileNotFoundError, match="nowhere not found"):
        read_labelled_folder(images, tmp_path / "nowhere")
    with pytest.raises(ValueError, match=r"3 images.*label map"):
        read_labelled_folder(images, images)


# -- the suite -----------------------------------------------------------------------------------------------------


def test_only_enabled_probes_are_built(pairs):
    off = {"coarse_flow": False, "prediction": False, "dense": False, "rank": False}
    assert make_probes(ProbeSettings(**off), pairs) == {}
    for name in off:
        assert list(make_probes(ProbeSettings(**{**off, name: True}), pairs)) == [name]


def test_probe_metrics_are_finite_and_prefixed(pairs):
    probes = make_probes(ProbeSettings(worlds=2, perturbation_worlds=1, perturbation_draws=1), pairs)
    found = run_probes(probes, make_tiny_net())
    assert {name.split("/")[0] for name in found} == {"coarse_flow", "prediction", "dense", "rank"}
    assert all(isinstance(value, float) and math.isfinite(value) for value in found.values())
    assert all(f"{name}/seconds" in found for name in probes)


def test_probes_are_deterministic_without_side_effects(pairs):
    net = make_tiny_net(drop_path_rate=0.2)
    before = {name: value.clone() for name, value in net.state_dict().items()}
    probes = make_probes(ProbeSettings(perturbation_worlds=1, perturbation_draws=1), pairs)
    state = torch.get_rng_state()
    first, again = run_probes(probes, net), run_probes(probes, net)
    assert torch.equal(state, torch.get_rng_state())
    assert all(torch.equal(before[name], value) for name, value in net.state_dict().items())
    assert not any(parameter.grad is not None for parameter in net.parameters())
    differing = [name for name in first if first[name] != again[name] and not name.endswith("seconds")]
    assert differing == []


def test_dense_probe_uses_labelled_folder(pairs, tmp_path):
    images, labels = labelled_folder(tmp_path)
    settings = ProbeSettings(coarse_flow=False, prediction=False, rank=False, size=32, images=images, labels=labels)
    assert make_probes(settings, pairs)["dense"].data.labels.unique().tolist() == [3, 4]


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
