"""`midway-hub convert` reads pickled results and networks as data."""

import gzip
import json
import os
import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from commands import run_cli
from locations import TESTS
from releases import ARRAYS, RELEASES
from tiny_networks import make_tiny_net

import midway_hub as mh
from midway_hub._utils.files.pickles import ConversionError
from midway_hub.checkpoints.pickles import convert_pickle

FRAMES = list(np.random.default_rng(0).integers(0, 255, (3, 32, 32, 3), dtype=np.uint8))


@pytest.fixture(autouse=True)
def in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stored(content: bytes) -> Path:
    Path("stored.pickle").write_bytes(content)
    return Path("stored.pickle")


def converted(content: bytes):
    convert_pickle(stored(content))
    return dict(np.load("stored.npz"))


@pytest.mark.parametrize(
    "file", sorted(RELEASES.glob("*/*.pickle.gz")), ids=lambda file: f"{file.parent.name}-{file.stem}"
)
def test_released_result(file):
    record = json.loads(file.with_name("results.json").read_text())[file.name.removesuffix(".pickle.gz")]
    arrays = converted(gzip.decompress(file.read_bytes()))
    forms = {name: f"{array.dtype} {array.shape}" for name, array in arrays.items() if name in ARRAYS}
    derived = {"visible"} if "labels" in record else set()
    assert forms == {name: form for name, form in record.items() if name in ARRAYS and name not in derived}


@pytest.mark.parametrize("task", ["flow", "segment", "track", "embed", "motion", "features"])
def test_converted_result_is_loaded(task):
    result = getattr(mh, task)(FRAMES, model="midway_pico", size=32, progress=False)
    np.savez("converted.npz", **converted(pickle.dumps(result)))
    loaded = mh.load_result("converted.npz")
    assert (type(loaded), loaded.model, len(loaded)) == (type(result), "midway_pico", len(result))
    for name in getattr(result, "_ARRAYS", [None])[:1]:
        np.testing.assert_array_equal(*(getattr(each, name) if name else each for each in (loaded, result)))


def test_dictionary_of_results():
    arrays = converted(gzip.decompress((TESTS / "data/results_fa17282.pickle.gz").read_bytes()))
    assert arrays["flow/video/flow"].shape == (2, 16, 16, 2)
    assert arrays["track/single/tracks"].shape == (1, 2)
    assert arrays["segment/files/names"][:2].tolist() == ["background", "ground"]
    assert arrays["flow/arrays/model"] == "midway_pico"


def test_values_are_kept():
    flow = mh.flow(FRAMES, model="midway_pico", progress=False)
    embeddings = mh.embed(FRAMES, model="midway_pico", size=32, progress=False)
    arrays = converted(pickle.dumps([flow, embeddings]))
    np.testing.assert_array_equal(arrays["0/flow"], flow.flow)
    np.testing.assert_array_equal(arrays["1/values"], embeddings)
    assert arrays["1/frames"].tolist() == [0, 1, 2]


@pytest.mark.whole
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("save", [torch.save, lambda net, name: Path(name).write_bytes(pickle.dumps(net))])
def test_network(save, dtype):
    net = make_tiny_net().to(dtype)
    net.image_processor = net.image_processor.with_short_side(48)
    save(net, "net.pt")
    ran = run_cli("convert", "net.pt")
    assert ran.exit_code == 0, ran.output

    loaded = mh.MidwayNetwork.from_pretrained("net", dtype=dtype)
    torch.testing.assert_close(loaded.state_dict(), net.state_dict(), rtol=0, atol=0)
    assert loaded.image_processor.to_dict() == net.image_processor.to_dict()


class MakesFolder:
    def __reduce__(self):
        return os.mkdir, ("ran",)


@pytest.mark.whole
def test_nothing_is_run():
    torch.save({"net": make_tiny_net(), "other": MakesFolder()}, "net.pt")
    convert_pickle(Path("net.pt"))
    assert sorted(path.name for path in Path().iterdir()) == ["net", "net.pt"]


@pytest.mark.whole
def test_several_networks_are_refused():
    torch.save([make_tiny_net(), make_tiny_net()], "nets.pt")
    with pytest.raises(ConversionError, match="2 networks"):
        convert_pickle(Path("nets.pt"))


@pytest.mark.parametrize("name", ["mine.npz", "stored.pickle"])
def test_existing_file_is_kept(name):
    file = stored(gzip.decompress((RELEASES / "7e08dfe/flow_pair.pickle.gz").read_bytes()))
    Path("mine.npz").write_bytes(b"mine")
    before = Path(name).read_bytes()
    with pytest.raises(ConversionError, match=name):
        convert_pickle(file, Path(name))
    assert Path(name).read_bytes() == before
