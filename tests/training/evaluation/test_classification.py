"""Tests of image classification on frozen features, with k-NN and a linear probe."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from commands import run_training
from PIL import Image
from tiny_networks import make_minimal_net

from midway_hub import MidwayImageProcessor, MidwayNetwork
from midway_hub.training.evaluation.classification import (
    PENALTIES,
    ImageEncoder,
    class_scores,
    classification_tables,
    evaluate_classification,
    extract_features,
    logistic_predict,
    network_encoder,
    read_dataset,
)

COLOURS = {"blue": (0, 0, 200), "green": (0, 200, 0), "red": (200, 0, 0)}
PROCESSOR = MidwayImageProcessor(fit="crop", size=32)


def paint(folder: Path, count: int, *, start: int = 0) -> None:
    """Write noisy pictures of one colour per class."""
    for number, (name, colour) in enumerate(COLOURS.items()):
        (folder / name).mkdir(parents=True, exist_ok=True)
        for index in range(start, start + count):
            noise = np.random.default_rng([number, index]).normal(0, 20, (40, 48, 3))
            Image.fromarray((np.array(colour) + noise).clip(0, 255).astype(np.uint8)).save(
                folder / name / f"{index}.png"
            )


@pytest.fixture
def flat(tmp_path):
    paint(tmp_path / "pictures", 10)
    return tmp_path / "pictures"


def mean_colour(name: str = "colour", offset: float = 0.0) -> ImageEncoder:
    return ImageEncoder(name, lambda some: torch.stack([x.mean((1, 2)) for x in some]) + offset, {"encoder": name})


# -- which pictures ------------------------------------------------------------------------------------------------


def test_existing_splits_are_used(tmp_path):
    paint(tmp_path / "train", 3)
    paint(tmp_path / "val", 2)
    found = read_dataset(tmp_path)
    assert found.classes == ("blue", "green", "red")
    assert (len(found.train), len(found.test)) == (9, 6)
    assert found.split == "train/ and val/"


def test_labels_follow_the_training_classes(tmp_path):
    paint(tmp_path / "train", 2)
    paint(tmp_path / "test", 1)
    for file in (tmp_path / "test/green").iterdir():
        file.unlink()
    (tmp_path / "test/green").rmdir()
    assert sorted(label for _, label in read_dataset(tmp_path).test) == [0, 2]


@pytest.mark.parametrize(("share", "each"), [(0.2, 2), (0.5, 5), (0.01, 1), (0.99, 9)])
def test_holdout_takes_a_fraction_per_class(flat, share, each):
    found = read_dataset(flat, test_share=share)
    assert [sum(label == wanted for _, label in found.test) for wanted in range(3)] == [each] * 3
    assert not {path for path, _ in found.train} & {path for path, _ in found.test}


def test_holdout_is_independent_of_root(flat, tmp_path):
    before = {path.relative_to(flat) for path, _ in read_dataset(flat).test}
    moved = flat.rename(tmp_path / "elsewhere")
    assert {path.relative_to(moved) for path, _ in read_dataset(moved).test} == before


def test_invalid_datasets_raise(flat, tmp_path):
    with pytest.raises(FileNotFoundError, match="nowhere not found"):
        read_dataset(tmp_path / "nowhere")
    (tmp_path / "empty").mkdir()
    with pytest.raises(FileNotFoundError, match="empty"):
        read_dataset(tmp_path / "empty")
    paint(tmp_path / "one", 2)
    for name in ("red", "green"):
        (tmp_path / "one" / name).rename(tmp_path / f"was_{name}")
    with pytest.raises(ValueError, match=r"only.*'blue'"):
        read_dataset(tmp_path / "one")
    paint(tmp_path / "single", 1)
    with pytest.raises(ValueError, match="only one image"):
        read_dataset(tmp_path / "single")
    with pytest.raises(ValueError, match=r"between 0 and 1, got 1\.5"):
        read_dataset(flat, test_share=1.5)


def test_unknown_test_classes_raise(tmp_path):
    paint(tmp_path / "train", 2)
    paint(tmp_path / "val", 1)
    (tmp_path / "val/red").rename(tmp_path / "val/yellow")
    with pytest.raises(ValueError, match="training split: yellow"):
        read_dataset(tmp_path)


def touch_images(root: Path, folders: str) -> Path:
    """Create two empty image files in each of some folders, which are separated by spaces."""
    for folder in folders.split():
        (root / folder).mkdir(parents=True)
        for name in ("0.png", "1.png"):
            (root / folder / name).touch()
    return root


@pytest.mark.parametrize(
    ("folders", "named"),
    [
        ("cat/train dog/train dog/val", "dog/val"),
        ("cat dog/train dog/val", "dog/val"),
        ("cat/train cat/val dog/train", "cat/val"),
        ("cat/val cat/test dog/val dog/test", "cat/test"),
        ("cat/train_set cat/test_set dog/train_set dog/test_set", "cat/test_set"),
        ("train/cat train/dog unlabelled", "unlabelled"),
        ("seg_train/cat seg_train/dog seg_test/cat seg_test/dog", "seg_test"),
    ],
)
def test_incomplete_splits_raise(tmp_path, folders, named):
    with pytest.raises(ValueError, match=named):
        read_dataset(touch_images(tmp_path, folders))


@pytest.mark.parametrize(
    ("folders", "test_folders"),
    [
        ("cat/train cat/val cat/test dog/train dog/test", "cat/test dog/test"),
        ("cat/train cat/test dog/train dog/val dog/test", "cat/test dog/test"),
        ("bus/train bus/val train/train train/val", "bus/val train/val"),
    ],
)
def test_split_of_all_classes_is_used(tmp_path, folders, test_folders):
    dataset = read_dataset(touch_images(tmp_path, folders))
    assert {path.parent for path, _ in dataset.test} == {tmp_path / name for name in test_folders.split()}


# -- features ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["cls", "mean", "both"])
def test_features_match_network_encode(flat, kind):
    net = make_minimal_net()
    files = [path for path, _ in read_dataset(flat).test]
    found = extract_features(network_encoder(net, PROCESSOR, name="net", kind=kind), files, batch=4)
    with torch.no_grad():
        wanted = net.encode(PROCESSOR(list(map(str, files)))["pixel_values"])
    kinds = {"cls": [wanted.cls], "mean": [wanted.last.flatten(2).mean(2)]}
    kinds["both"] = kinds["cls"] + kinds["mean"]
    torch.testing.assert_close(found, torch.cat(kinds[kind], 1), rtol=1e-4, atol=1e-5)


def test_feature_cache_is_reused_and_invalidated(flat, tmp_path):
    files = [path for path, _ in read_dataset(flat).train]
    first = extract_features(mean_colour(), files, cache=tmp_path / "kept")
    again = extract_features(mean_colour(offset=1.0), files, cache=tmp_path / "kept")
    assert torch.equal(first, again)
    other = extract_features(mean_colour("other", offset=1.0), files, cache=tmp_path / "kept")
    torch.testing.assert_close(other, first + 1)
    Image.new("RGB", (48, 41), (255, 255, 255)).save(files[0])
    assert extract_features(mean_colour(), files, cache=tmp_path / "kept")[0].min() == 1


def test_unreadable_image_is_named(flat):
    files = [path for path, _ in read_dataset(flat).test]
    files[2].write_bytes(b"no picture")
    with pytest.raises(ValueError, match=files[2].name):
        extract_features(mean_colour(), files)


def test_non_finite_features_raise(flat):
    files = [path for path, _ in read_dataset(flat).test]
    broken = ImageEncoder("broken", lambda some: torch.tensor([[float("nan")]] * len(some)), {})
    with pytest.raises(ValueError, match=f"{files[0].name} are not finite"):
        extract_features(broken, files)


# -- read-outs -----------------------------------------------------------------------------------------------------


def clouds(count: int, *, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Three overlapping clouds in ten dimensions, two of which tell them apart."""
    generator = torch.Generator().manual_seed(seed)
    labels = torch.arange(count) % 3
    centres = torch.tensor([[0.0, 2.0], [-1.7, -1.0], [1.7, -1.0]])
    features = torch.randn(count, 10, generator=generator)
    features[:, :2] += centres[labels]
    return features * torch.logspace(-3, 3, 10) + 5, labels


def test_linear_probe_is_near_optimal():
    (train, labels), (test, truth) = clouds(600, seed=0), clouds(3000, seed=1)
    predicted, _ = logistic_predict(train, labels, test, classes=3)
    plain = (test[:, :2] - 5) / torch.logspace(-3, 3, 10)[:2]
    centres = torch.tensor([[0.0, 2.0], [-1.7, -1.0], [1.7, -1.0]])
    best = (torch.cdist(plain, centres).argmin(1) == truth).double().mean()
    found = (predicted == truth).double().mean()
    assert found > best - 0.02


def test_noisy_features_get_a_stronger_penalty():
    def noisy(count, seed):
        labels = torch.arange(count) % 2
        features = torch.randn(count, 300, generator=torch.Generator().manual_seed(seed))
        features[:, 0] += 3.0 * labels
        return features, labels

    (train, labels), (test, truth) = noisy(200, 0), noisy(2000, 1)
    predicted, penalty = logistic_predict(train, labels, test, classes=2)
    assert penalty > PENALTIES[0]
    assert (predicted == truth).double().mean() > 0.7


def test_scores_match_worked_example():
    scores = class_scores(torch.tensor([0, 0, 1, 1]), torch.tensor([0, 0, 0, 1]), ("a", "b", "absent"))
    assert scores.top1 == pytest.approx(75)
    assert scores.classes == pytest.approx({"a": 200 / 3, "b": 100})
    assert scores.mean_class == pytest.approx((200 / 3 + 100) / 2)


def test_class_255_is_scored():
    scores = class_scores(torch.tensor([0, 0, 256, 255]), torch.tensor([0, 255, 256, 255]), tuple(map(str, range(257))))
    assert (scores.top1, scores.classes) == (75, {"0": 100, "255": 50, "256": 100})


# -- all of it -----------------------------------------------------------------------------------------------------


def test_informative_features_beat_noise(flat):
    found = evaluate_classification(mean_colour(), read_dataset(flat))
    assert {name: scores.top1 for name, scores in found.numbers.items()} == {"knn": 100, "linear": 100}
    assert found.chance == pytest.approx(100 / 3)
    generator = torch.Generator().manual_seed(0)
    noise = ImageEncoder("noise", lambda some: torch.randn(len(some), 8, generator=generator), {})
    assert evaluate_classification(noise, read_dataset(flat)).numbers["linear"].top1 < 90


def test_tables_list_the_classes(flat):
    scores, classes = classification_tables(evaluate_classification(mean_colour(), read_dataset(flat)))
    assert [row[1] for row in scores.rows] == ["knn", "linear", "-"]
    assert [row[0] for row in classes.rows] == ["blue", "green", "red"]


def test_command_writes_results_and_cache(flat, tmp_path, monkeypatch):
    net = make_minimal_net()
    monkeypatch.setattr(MidwayNetwork, "from_pretrained", lambda name, **options: net)
    arguments = ["evaluate", "classification", "--root", str(flat), "-m", "in memory", "--size", "32", "--json"]
    ran = run_training(*arguments, "-o", tmp_path / "out")
    assert ran.exit_code == 0, ran.stderr
    found = json.loads(ran.stdout)
    assert (found["train"], found["test"], found["classes"]) == (24, 6, 3)
    stored = json.loads((tmp_path / "out/results.json").read_text(encoding="utf-8"))
    assert stored["numbers"] == found["numbers"]
    assert stored["settings"]["processor"]["fit"] == "crop"
    assert len(list((tmp_path / "out/features").glob("*.npy"))) == 1


def test_command_reports_bad_arguments(flat):
    arguments = ["evaluate", "classification", "--root", str(flat), "-m", "midway_pico_untrained"]
    ran = run_training(*arguments, "--features", "patches")
    assert ran.exit_code == 1
    assert "one of cls, mean, both, got 'patches'" in ran.stderr
