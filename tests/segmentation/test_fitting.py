"""A head is fitted to a folder of labelled images, in the forms in which people save labels."""

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import make_minimal_net

import midway_hub as mh
from midway_hub.segmentation import fit_examples, fitting
from midway_hub.segmentation.crops import crop_loss
from midway_hub.segmentation.examples import read_examples

RED = (200, 30, 30)
BLUE = (30, 30, 200)


def scene(edge):
    """Red on the left of a column and blue on its right, with labels 0 and 1."""
    labels = np.tile(np.arange(128) >= edge, (96, 1)).astype(np.uint8)
    return np.array([RED, BLUE], dtype=np.uint8)[labels], labels


def write(folder, convert=lambda labels: labels, names=None):
    for part in ("images", "labels"):
        (folder / part).mkdir(parents=True)
    for edge in (40, 88):
        image, labels = scene(edge)
        Image.fromarray(image).save(folder / "images" / f"{edge}.jpg")
        Image.fromarray(convert(labels)).save(folder / "labels" / f"{edge}.png")
    if names is not None:
        (folder / "classes.txt").write_bytes(names)
    return folder


def colours(labels):
    return np.array([(255, 0, 0), (0, 128, 0)], dtype=np.uint8)[labels]


def scribbles(labels):
    sparse = np.full_like(labels, 255)
    sparse[40:48] = labels[40:48]
    return sparse


@pytest.fixture(autouse=True)
def few_steps(monkeypatch):
    monkeypatch.setattr(fitting, "STEPS", 40)


@pytest.mark.whole
@pytest.mark.parametrize("convert", [lambda labels: labels, scribbles], ids=["dense", "scribbles"])
def test_a_fitted_head_labels_another_image_and_can_be_attached_again(tmp_path, convert):
    net = make_minimal_net()
    counts = []
    folder = write(tmp_path / "examples", convert, b"left\nright\n")
    fitted = fit_examples(net, folder, save=tmp_path / "head", progress=lambda *count: counts.append(count))

    image, truth = scene(70)
    labels = mh.segment(image, model=fitted).labels
    assert (labels == truth).mean() > 0.9
    assert fitted.segmentation_head.config.classes == ("left", "right")
    assert counts == [(1, 2), (2, 2)]
    assert not net.has_segmentation_head
    np.testing.assert_array_equal(mh.segment(image, model=net.attach_head(tmp_path / "head")).labels, labels)


@pytest.mark.whole
def test_fitting_repeats_exactly_in_any_gradient_mode_and_keeps_the_random_state(tmp_path):
    net = make_minimal_net()
    first = fit_examples(net, write(tmp_path))
    state = torch.get_rng_state()
    with torch.inference_mode():
        second = fit_examples(net, tmp_path)
    torch.testing.assert_close(second.state_dict(), first.state_dict(), rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), state)


def test_a_folder_with_another_model_is_refused_before_fitting(tmp_path):
    net = make_minimal_net()
    net.save_pretrained(tmp_path / "model")
    with pytest.raises(FileExistsError, match=r"config\.json"):
        fit_examples(net, tmp_path / "nothing", save=tmp_path / "model")


@pytest.mark.parametrize(
    ("convert", "names", "classes"),
    [
        (lambda labels: labels, None, ("class 0", "class 1")),
        (lambda labels: labels, "\ufeffStraße\r\nsky\r\n\r\n".encode(), ("Straße", "sky")),
        (lambda labels: labels, "a\nb\nunused".encode("utf-16"), ("a", "b", "unused")),
        (lambda labels: 255 * labels, None, ("background", "object")),
        (lambda labels: labels.astype(bool), b"no\nyes", ("no", "yes")),
        (lambda labels: np.dstack([labels] * 3), None, ("class 0", "class 1")),
        (colours, b"road #FF0000\ntall grass, #008000", ("road", "tall grass")),
        (lambda labels: colours(1 - labels), None, ("#008000", "#ff0000")),
    ],
)
def test_labels_are_read_as_people_save_them(tmp_path, convert, names, classes):
    examples = read_examples(write(tmp_path, convert, names))
    assert examples.classes == classes
    assert len(set(examples.palette)) == len(classes)
    np.testing.assert_array_equal(examples.labels[0], scene(40)[1])


def test_values_without_a_name_are_unlabelled_with_a_warning(tmp_path, caplog):
    examples = read_examples(write(tmp_path, lambda labels: np.where(scribbles(labels) == 255, 11, labels), b"a\nb"))
    np.testing.assert_array_equal(examples.labels[0], scribbles(scene(40)[1]))
    assert "11" in caplog.text


@pytest.mark.parametrize(
    ("convert", "names", "message"),
    [
        (lambda labels: labels[:50], None, "128x50"),
        (np.zeros_like, None, r"only.*'class 0'"),
        (lambda labels: labels, b"a\nb\na", "repeats 'a'"),
        (lambda labels: labels, b"a\n\nb", "Line 2"),
        (colours, b"road\ngrass", "#008000"),
        (lambda labels: labels + np.arange(128, dtype=np.uint8), None, "antialiasing"),
    ],
)
def test_labels_that_cannot_be_used_are_refused(tmp_path, convert, names, message):
    with pytest.raises(ValueError, match=message):
        read_examples(write(tmp_path, convert, names))


def test_missing_files_are_named(tmp_path, caplog):
    with pytest.raises(FileNotFoundError, match=r"labels/NAME\.png"):
        read_examples(tmp_path)
    (write(tmp_path) / "labels" / "40.png").rename(tmp_path / "labels" / "mask.png")
    with pytest.raises(FileNotFoundError, match=r"mask\.png"):
        read_examples(tmp_path)
    (tmp_path / "labels" / "mask.png").unlink()
    assert len(read_examples(tmp_path).images) == 1
    assert "40.jpg" in caplog.text


def test_a_partial_label_accepts_any_unlisted_class():
    logits = torch.tensor([0.5, 0.2, 0.3]).log().view(1, 3, 1, 1)
    labels = torch.tensor([[[1, 3, 255]]])
    loss = crop_loss(logits, labels, torch.tensor([[[1.0, 1.0, 0.0]]]), first_unlisted=1)
    assert loss == pytest.approx(-(np.log(0.2) + np.log(0.5)) / 2)


def test_head_does_not_inherit_a_size(tmp_path):
    sized = make_minimal_net()
    sized.image_processor = sized.image_processor.with_short_side(16)
    fitted = fit_examples(sized, write(tmp_path))
    assert (fitted.image_processor.scale, fitted.segmentation_head.config.scale) == (None, None)
