"""Truncated files of flow are recognised."""

import numpy as np
import pytest
from PIL import Image

from midway_hub.jobs.flow import FORMATS, KITTI
from midway_hub.jobs.truncation import is_readable
from midway_hub.media.flow import write_flow
from midway_hub.media.outputs import PICTURE_SUFFIXES


@pytest.mark.parametrize("format", FORMATS)
def test_only_the_whole_file_is_complete(tmp_path, format):
    if format == "flo5":
        pytest.importorskip("h5py")
    path = tmp_path / ("flow.png" if format == KITTI else f"flow.{format}")
    values = np.random.default_rng(0).integers(0, 256, (9, 13, 3), np.uint8)
    if format != KITTI and path.suffix in PICTURE_SUFFIXES:
        Image.fromarray(values).save(path)
    else:
        write_flow(path, values[..., :2].astype(np.float32))
    assert is_readable(path)

    whole = path.read_bytes()
    for damaged in (whole[:-1], whole[: len(whole) // 2], whole[:9], b"", bytes(len(whole))):
        path.write_bytes(damaged)
        assert not is_readable(path)
