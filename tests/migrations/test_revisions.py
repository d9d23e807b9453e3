"""Outputs of misread files are not continued, and all others are."""

from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from extraction import make_video
from PIL import Image
from pyarrow import parquet
from tiny_networks import make_minimal_net

from midway_hub.inference import read_metadata
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.jobs.embeddings import extract_embeddings
from midway_hub.jobs.features import extract_motion
from midway_hub.jobs.flow import run_flow_job
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.clip import Reading
from midway_hub.media.identity import DECODING_REVISION
from midway_hub.media.sources import PAIRS, find_clips
from midway_hub.migrations.revisions import was_misread

NOISE = np.random.default_rng(0).integers(0, 1024, (32, 32), dtype=np.uint16)


@pytest.fixture(scope="module")
def net():
    return make_minimal_net(target_network="shared", flow_head={"layer_dims": [8] * 4, "feature_dim": 8, "last_dim": 4})


@pytest.fixture(autouse=True)
def frames(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, pixels in (("deep", NOISE), ("plain", NOISE.astype(np.uint8))):
        Path(folder).mkdir()
        for number in range(2):
            Image.fromarray(np.roll(pixels, number)).save(f"{folder}/{number}.png")


@contextmanager
def as_release(version):
    """Write outputs without a revision."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("midway_hub.jobs.arrays.__version__", version)
        for module, value in (("provenance", ""), ("file_job", ""), ("receipts", 0)):
            patch.setattr(f"midway_hub.jobs.{module}.DECODING_REVISION", value)
        yield


def test_corrections_name_their_files():
    Image.fromarray(np.dstack([NOISE.astype(np.uint8)] * 4)).save("bands.tif")
    make_video(Path("a.mp4"), frames=2)
    last_misread = {"deep": 1, "deep/0.png": 0, "bands.tif": 0, "plain": -1, "plain/0.png": -1, "a.mp4": -1, "gone": -1}
    for name, last in last_misread.items():
        for revision in range(DECODING_REVISION + 1):
            assert was_misread([Path(name)], revision) == (revision <= last), (name, revision)


def test_table_is_not_mixed(net):
    with as_release("0.4.0"):
        extract_embeddings(net, ["deep/0.png", "plain/1.png"], "e.parquet", size=32)
    Path("copy.png").write_bytes(Path("deep/0.png").read_bytes())
    inputs = ["deep/0.png", "plain/1.png", "copy.png"]
    with pytest.raises(OutputExistsError, match=r"1 of 3(?s:.*)0\.png"):
        extract_embeddings(net, inputs, "e.parquet", size=32)
    assert parquet.read_metadata("e.parquet").num_rows == 2

    result = extract_embeddings(net, inputs, "e.parquet", size=32, overwrite=True)
    assert [each.source.name for each in result.skipped] == ["1.png"]
    assert read_metadata("e.parquet")["revision"] == str(DECODING_REVISION)
    assert len(extract_embeddings(net, inputs, "e.parquet", size=32).skipped) == 3


def test_corrected_images_continue(net):
    with as_release("0.5.0"):
        extract_embeddings(net, "deep", "e.parquet", size=32)
    assert len(extract_embeddings(net, "deep", "e.parquet", size=32).skipped) == 2


def flow(net, source, out, **options):
    return run_flow_job(net, find_clips(source, PAIRS).items, out, FlowOptions(), Reading(), **options)


@pytest.mark.whole
@pytest.mark.parametrize("job", [extract_motion, flow])
def test_only_misread_clips_stop(net, job):
    with as_release("0.5.0"):
        for name in ("deep", "plain"):
            assert job(net, name, f"{name}_out").done
    assert job(net, "plain", "plain_out").skipped
    with pytest.raises(OutputExistsError, match="deep_out"):
        job(net, "deep", "deep_out")
    assert job(net, "deep", "deep_out", overwrite=True).done
    assert job(net, "deep", "deep_out").skipped
