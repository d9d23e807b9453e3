"""A head reads the features of one way to resize the encoder's positions."""

import json

import pytest

from midway_hub import MidwayNetwork
from midway_hub.models.storage.heads.parts import IncompatibleHeadError


@pytest.mark.whole
def test_head_needs_its_position_resizing(tmp_path):
    MidwayNetwork.from_pretrained("midway_pico").save_head("segmentation", tmp_path)
    other = MidwayNetwork.from_pretrained("midway_pico", position_resizing="bicubic")
    with pytest.raises(IncompatibleHeadError, match="bicubic"):
        other.attach_head(tmp_path)

    # The heads of earlier releases do not record it
    config = json.loads((tmp_path / "config.json").read_bytes())
    del config["reads"]["position_resizing"]
    (tmp_path / "config.json").write_text(json.dumps(config), encoding="utf-8")
    assert "segmentation" in other.attach_head(tmp_path).load_report.heads
