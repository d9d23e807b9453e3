"""Which sizes a part is exported at, and what its file contains."""

import zipfile

import pytest
import torch
from hub_client import small_network

from midway_hub.export.writing import PartOfNetwork, _check, export_part


@pytest.fixture(scope="module")
def net():
    return small_network(patch_size=14, image_size=28).attach_head("affine_flow_head")


@pytest.mark.parametrize("size", [(70, 98), (5, 33)])
@torch.no_grad()
def test_flow_takes_any_size(net, size):
    _check(net, "flow", size, "onnx", int8=False)
    part = PartOfNetwork(net, "flow")
    frames = part.example(size, 1)
    estimator = net.flow_stream(warm_start=False)
    expected = [estimator.push(frame, polished=False) for frame in frames][-1].flow
    torch.testing.assert_close(part(*frames)[0], expected, atol=1e-3, rtol=1e-3)


@pytest.mark.whole
def test_file_has_no_debug_data(tmp_path):
    export_part(small_network(depth=1), tmp_path / "encoder.pt2", size=(475, 641))
    assert (tmp_path / "encoder.pt2").stat().st_size < 200_000
    with zipfile.ZipFile(tmp_path / "encoder.pt2") as archive:
        assert not any(b"network.py" in archive.read(name) for name in archive.namelist())
