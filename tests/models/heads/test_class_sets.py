"""One head answers with its groups, all of its classes, or a list of both."""

import pickle

import pytest
import torch
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork
from midway_hub.models.heads.base import build_head, head_config
from midway_hub.models.heads.class_sets import ListWithProbabilities
from midway_hub.models.running.segmentation import predict_classes

GROUPS = ("animal", "wall", "food", "rest")
CLASSES = ("dog", "cat", "wall", "wall-brick", "pizza", "food", "road")
GROUPED = {
    "classes": GROUPS,
    "palette": [(200, 0, group) for group in range(4)],
    "fine_classes": CLASSES,
    "fine_palette": [(0, 200, label) for label in range(7)],
    "fine_groups": (0, 0, 1, 1, 2, 3, 3),
}
PLAIN = {"classes": ("a", "b", "other"), "palette": [(0, 0, 0), (9, 9, 9), (99, 99, 99)]}


def with_head(**keywords):
    net = make_minimal_net()
    net.set_head(build_head("segmentation", keywords, net.config.feature_info))
    return net.eval()


@pytest.mark.parametrize(
    ("classes", "names", "labels"),
    [
        (None, GROUPS, (0, 0, 1, 1, 2, 3, 3)),
        ("all", CLASSES, (0, 1, 2, 3, 4, 5, 6)),
        (["road", "animal"], ("road", "animal", "other"), (1, 1, 2, 2, 2, 2, 0)),
        ("dog", ("dog", "other"), (0, 1, 1, 1, 1, 1, 1)),
        (["animal", "dog"], ("animal", "dog", "other"), (1, 0, 2, 2, 2, 2, 2)),  # a class leaves its group
        (["wall", "food"], ("wall", "food", "other"), (2, 2, 0, 0, 1, 2, 2)),  # the group wins
        (["other", "cat"], ("other", "cat"), (0, 1, 0, 0, 0, 0, 0)),
        (
            ["Street", "dogs", "wall-other-merged"],
            ("Street", "dogs", "wall-other-merged", "other"),
            (1, 3, 2, 3, 3, 3, 0),
        ),
        (CLASSES, (*CLASSES, "other"), (0, 1, 2, 3, 4, 5, 6)),
    ],
)
def test_selection(classes, names, labels):
    selected = head_config("segmentation", GROUPED).class_set(classes)
    assert (selected.names, selected.labels) == (names, labels)
    assert len(set(selected.palette)) == len(names)


@pytest.mark.parametrize(
    ("classes", "error", "value"),
    [
        (["dgo", "cat"], ValueError, "'dgo'.*'dog'"),
        (["cat", "cats"], ValueError, "'cat'.*'cats'"),
        ("coco_official", ValueError, "coco_official"),
        (["brick"], ValueError, "'brick'.*'wall-brick'"),
        (["cat", "dog", "cat"], ValueError, "'cat'"),
        ([], ValueError, r"\[\]"),
        (["other"], ValueError, "other"),
        (["animal", "cat", "dog"], ValueError, "'animal'"),
        ([3], TypeError, "3"),
        ({"cat"}, TypeError, "cat"),
    ],
)
def test_invalid_selection(classes, error, value):
    with pytest.raises(error, match=value):
        with_head(**GROUPED).segment(torch.randn(1, 3, 32, 32), classes=classes)


@pytest.mark.parametrize("name", ["linear", "guided"])
def test_merged_logit_is_the_logsumexp_on_the_patch_grid(name):
    head = with_head(name=name, **GROUPED).segmentation_head
    features = [300 * torch.randn(2, 48, 3, 4) if name == "linear" else torch.randn(2, 48, 3, 4)]
    selected = head.config.class_set()
    logits = head(features, None, head.config.class_set("all")).double()
    labels = torch.tensor(selected.labels)
    expected = torch.stack([logits[:, labels == label].logsumexp(1) for label in range(len(selected.names))], 1)
    floor = logits.amax(1, keepdim=True) - 60  # below it, a probability is too small to matter
    torch.testing.assert_close(
        head(features, None, selected).double().maximum(floor), expected.maximum(floor), atol=1e-4, rtol=1e-5
    )


@pytest.mark.parametrize("name", ["linear", "guided"])
@pytest.mark.parametrize("classes", [["road", "animal"], ["other", "animal", "dog"], ["cat"], list(GROUPS)])
def test_listed_probability_is_the_sum_on_the_patch_grid(name, classes):
    head = with_head(name=name, **GROUPED).segmentation_head
    features = [(30 if name == "linear" else 1) * torch.randn(2, 48, 3, 4)]
    listed = ListWithProbabilities(**vars(head.config.class_set(classes)))
    shares = head(features, None, head.config.class_set("all")).softmax(1)
    labels = torch.tensor(listed.labels)
    expected = torch.stack([shares[:, labels == label].sum(1) for label in range(len(listed.names))], 1)

    logits, probabilities = listed.split(head(features, None, listed))
    torch.testing.assert_close(probabilities, expected)
    torch.testing.assert_close(logits, head(features, None, head.config.class_set(classes)))


def test_groups_are_merged_before_upsampling(monkeypatch):
    channels = []
    monkeypatch.setattr(
        "midway_hub.models.heads.guided.refine", lambda logits, *_: channels.append(logits.shape[1]) or logits
    )
    with_head(name="guided", **GROUPED).segment(torch.randn(1, 3, 32, 32), classes=["animal"])
    assert channels == [len(GROUPS)]


@pytest.mark.parametrize("classes", [["dog", "road"], ["animal", "wall"], ["dog", "animal", "road"]])
def test_a_list_selects_without_changing_the_answer(classes):
    head = with_head(name="guided", **GROUPED).segmentation_head
    inputs = [30 * torch.randn(2, 48, 8, 8)], torch.randn(2, 3, 64, 64)
    groups, everything, listed = (
        head(*inputs, head.config.class_set(each)).argmax(1) for each in (None, "all", classes)
    )

    expected = torch.full_like(listed, len(classes))
    for name in set(classes) & set(GROUPS):
        expected[groups == GROUPS.index(name)] = classes.index(name)
    for name in set(classes) - set(GROUPS):
        expected[everything == CLASSES.index(name)] = classes.index(name)
    assert len(expected.unique()) == len(classes) + 1
    assert listed.equal(expected)


def test_empty_other_has_finite_logits_and_gradients():
    images = torch.randn(1, 3, 32, 48, requires_grad=True)
    output = with_head(**GROUPED).segment(images, classes=CLASSES, slide=(32, 16))
    output.logits.sum().backward()
    assert output.logits.shape == (1, 8, 32, 48)
    assert (output.labels != 7).all()
    assert images.grad.isfinite().all()


def test_head_without_groups():
    net = with_head(**PLAIN)
    images = torch.randn(1, 3, 32, 32)
    assert net.segment(images, classes="all").logits.equal(net.segment(images).logits)
    output = net.segment(images, classes=["a"])
    assert output.classes == ("a", "other")
    assert output.palette[0] != output.palette[1]
    assert "fine_classes" not in net.config.segmentation_head  # earlier releases refuse unknown keys


@pytest.mark.whole
def test_classes_chosen_at_loading(tmp_path):
    with_head(**GROUPED).save_pretrained(tmp_path / "saved")
    assert tuple(MidwayNetwork.from_pretrained(tmp_path / "saved").config.id2label.values()) == GROUPS

    MidwayNetwork.from_pretrained(tmp_path / "saved", classes=["dog"]).save_pretrained(tmp_path / "chosen")
    net = pickle.loads(pickle.dumps(MidwayNetwork.from_pretrained(tmp_path / "chosen")))
    images = torch.randn(1, 3, 32, 32)
    assert net.config.id2label == {0: "dog", 1: "other"}
    assert net.segment(images).classes == ("dog", "other")
    assert predict_classes(net, images).shape[1] == 2
    assert net.segment(images, classes=["animal"]).classes == ("animal", "other")


@pytest.mark.parametrize(
    "change", [{"fine_groups": (0, 0, 1, 1, 2, 2, 2)}, {"fine_groups": (0, 1, 2, 3)}, {"selection": ["horse"]}]
)
def test_inconsistent_configuration(change):
    with pytest.raises(ValueError, match=r"fine_|horse"):
        head_config("segmentation", GROUPED | change)


DRESSED = {
    "classes": ("person", "accessory", "animal"),
    "palette": [(200, 0, group) for group in range(3)],
    "fine_classes": ("person", "tie", "handbag", "dog", "cat"),
    "fine_palette": [(0, 200, label) for label in range(5)],
    "fine_groups": (0, 1, 1, 2, 2),
}


@pytest.mark.parametrize(
    ("classes", "expected"),
    [
        (["person"], "person"),
        (["dog", "people"], "people"),
        (["animal", "person"], "person"),
        (["animal", "dog", "person"], "person"),
        (["person", "tie"], "tie"),
        (["person", "accessory"], "accessory"),
        (["dog"], "other"),
    ],
)
def test_unlisted_tie_belongs_to_person(classes, expected):
    listed = ListWithProbabilities(**vars(head_config("segmentation", DRESSED).class_set(classes)))
    shares = torch.tensor([0.05, 0.8, 0.05, 0.05, 0.05]).view(1, 5, 1, 1)
    logits, probabilities = listed.split(listed.select(lambda rivals: rivals.merge(shares.log())))
    assert listed.names[logits.argmax()] == expected
    torch.testing.assert_close(probabilities, listed.merge(shares.log()).exp())
