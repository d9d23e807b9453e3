"""The linear solver and the nearest neighbours that all probes share."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub.training.evaluation.probes.solvers import CrossEntropy, LeastSquares, fit_linear, knn_predict, r_squared


def linear_predict(train, labels, test, *, classes):
    return fit_linear(LeastSquares(), train.double(), F.one_hot(labels, classes), [1e-3])(test).argmax(1)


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


@pytest.mark.parametrize("dim", [3, 50])
@pytest.mark.parametrize("loss", [LeastSquares(), CrossEntropy(200)], ids=["squares", "cross_entropy"])
def test_solution_minimises_its_objective(loss, dim):
    features = 5 + 3 * torch.randn(30, dim, dtype=torch.double)
    targets = F.one_hot(torch.arange(30) % 2).double()
    linear = fit_linear(loss, features, targets, [0.5])
    weight, bias = (each.clone().requires_grad_() for each in (linear.weight, linear.bias))
    outputs = (features - features.mean(0)) / features.std(0, correction=0) @ weight + bias
    torch.testing.assert_close(linear(features), outputs)

    error = (outputs - targets).square().sum(1).mean()
    if isinstance(loss, CrossEntropy):
        error = F.cross_entropy(outputs, targets)
    (error + 0.5 * weight.square().sum()).backward()
    assert max(weight.grad.abs().max(), bias.grad.abs().max()) < 1e-3


def test_penalty_is_chosen_on_held_out_rows():
    features = torch.randn(200, 100, dtype=torch.double)

    def chosen(targets):
        return fit_linear(LeastSquares(), features, targets, [1e-6, 100], held_out=torch.arange(200) < 50).penalty

    assert chosen(features[:, :2]) == 1e-6
    assert chosen(torch.randn(200, 2)) == 100


def test_r_squared_against_a_constant():
    truth = torch.tensor([1.0, 3.0])
    assert r_squared(truth + 1, truth) == pytest.approx(1 - 2 / 10)
    assert r_squared(truth + 1, truth, 2.0) == 0
