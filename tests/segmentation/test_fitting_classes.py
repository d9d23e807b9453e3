"""What a fitted head and its summary say about the classes."""

import numpy as np
import pytest
import torch
from PIL import Image

import midway_hub as mh
from midway_hub.segmentation import fit_examples, fitting

IMAGE = np.random.default_rng(0).integers(256, size=(96, 96, 3), dtype=np.uint8)
BANDS = np.arange(4).repeat(24)[:, None].repeat(96, 1)


@pytest.fixture(autouse=True)
def few_steps(monkeypatch):
    monkeypatch.setattr(fitting, "STEPS", 3)


def write(folder, values):
    folder.mkdir(exist_ok=True)
    Image.fromarray(IMAGE).save(folder / "a.png")
    Image.fromarray(np.uint8(values)[BANDS]).save(folder / "a_mask.png")
    return folder


def test_numbering_does_not_matter(tmp_path, tiny_net):
    pixels = torch.randn(1, 3, 96, 96)
    first = fit_examples(tiny_net, write(tmp_path / "first", [0, 1, 1, 255])).segment(pixels)
    second = fit_examples(tiny_net, write(tmp_path / "second", [23, 11, 11, 255])).segment(pixels)
    torch.testing.assert_close(second.logits[:, [23, 11]], first.logits, atol=1e-4, rtol=0)
    assert second.labels.unique().tolist() == [11, 23]


def test_summary(tmp_path, tiny_net, capsys):
    (write(tmp_path, [0, 1, 1, 255]) / "classes.txt").write_text("[red]sky\nro\x1bad\ncar")
    mh.segment(IMAGE, model=tiny_net, examples=tmp_path, progress=False)
    assert not capsys.readouterr().err

    mh.segment(IMAGE, model=tiny_net, examples=tmp_path)
    heading, *rows, absent = capsys.readouterr().err.splitlines()
    assert "label maps" in heading
    assert [row.split() for row in rows] == [
        ["0", "25.0%", "[red]sky"],
        ["1", "50.0%", r"'ro\x1bad'"],
        ["255", "25.0%", "(unlabelled)"],
    ]
    assert absent.endswith("car")
