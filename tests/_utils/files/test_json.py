"""Deeply nested JSON is refused with its cause, wherever a user can supply it."""

import numpy as np
import pytest
from PIL import Image

from midway_hub._utils.files.json import MAX_NESTING, load_json, read_json
from midway_hub.segmentation.labels import open_label_folder
from midway_hub.segmentation.labels.prompts import read_objects
from midway_hub.tracking.points.tracks import Tracks


def nested(depth):
    return '{"a":' * depth + "0" + "}" * depth


def test_the_limit():
    assert load_json(nested(MAX_NESTING))
    with pytest.raises(ValueError, match=str(MAX_NESTING)):
        load_json(nested(MAX_NESTING + 1))


@pytest.mark.parametrize("depth", [500, 200_000])
@pytest.mark.parametrize("read", [read_json, read_objects, Tracks.load, lambda path: open_label_folder(path.parent)])
def test_readers_name_the_file(tmp_path, read, depth):
    Image.fromarray(np.zeros((8, 8), np.uint8)).save(tmp_path / "deep.png")
    (tmp_path / "deep.json").write_text(nested(depth))
    with pytest.raises(ValueError, match=r"deep\.json.*nested"):
        read(tmp_path / "deep.json")
