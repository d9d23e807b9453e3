import numpy as np
import pytest

from midway_hub.inference.actions.ridge import fit_ridge

LABELS = np.repeat([0, 1, 2], 8)


def clusters(groups, noise, seed):
    return np.eye(12)[groups] + np.random.default_rng(seed).normal(0, noise, (len(groups), 12))


def test_scenes_do_not_decide():
    scenes = np.repeat([0, 1, 1, 2, 2, 0], 4)
    fit = fit_ridge(np.hstack([clusters(scenes, 0.01, 0), clusters(LABELS, 0.2, 1)]), LABELS, 12)
    elsewhere = np.hstack([clusters((LABELS + 2) % 3, 0.01, 2), clusters(LABELS, 0.2, 3)])
    assert not fit.weight[:, :12].any()
    assert (fit.logits(elsewhere).argmax(1) == LABELS).mean() > 0.9


def test_appearance_decides_where_it_generalises():
    train, test = (np.hstack([clusters(LABELS, 0.1, seed), clusters(0 * LABELS, 1, seed + 1)]) for seed in (0, 2))
    assert (fit_ridge(train, LABELS, 12).logits(test).argmax(1) == LABELS).all()


def test_noise_validates_at_chance():
    fit = fit_ridge(np.random.default_rng(0).normal(size=(24, 500)), LABELS, 100)
    assert fit.confusion.sum() == 24
    assert fit.confusion.trace() < 14


@pytest.mark.parametrize(("labels", "validated"), [([0, 1], [0, 0]), ([0, 0, 0, 1], [3, 0])])
def test_single_examples(labels, validated):
    embeddings = np.tile(clusters(labels, 0, 0), 2)
    fit = fit_ridge(embeddings, np.array(labels), 12)
    assert fit.logits(embeddings).argmax(1).tolist() == labels
    assert fit.confusion.sum(1).tolist() == validated


@pytest.mark.parametrize("decay", [0, 0.5])
def test_small_classes_are_predicted(decay):
    generator = np.random.default_rng(0)
    scales = np.arange(1, 401) ** -float(decay)
    means = 0.5 * generator.normal(size=(3, 400))
    labels = np.repeat([0, 1, 2], [1, 10, 10])
    truth = np.repeat([0, 1, 2], 100)
    train, test = ((means[each] + generator.normal(size=(len(each), 400))) * scales for each in (labels, truth))
    is_right = fit_ridge(train, labels, 0).logits(test).argmax(1) == truth
    assert is_right.reshape(3, 100).mean(1).min() > 0.6


def test_unequal_classes_validate_noise_at_chance():
    labels = np.repeat([0, 1, 2], [3, 20, 20])
    assert fit_ridge(np.random.default_rng(0).normal(size=(43, 500)), labels, 100).confusion.trace() < 26
