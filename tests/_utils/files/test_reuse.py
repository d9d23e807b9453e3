"""No caller reuses a result after its files, weights, adapters or settings have changed."""

import copy
import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from collage_files import write_materials
from huggingface_hub import constants
from PIL import Image
from small_heads import CORRELATION
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork
from midway_hub._utils.files.reuse import cached, claim
from midway_hub.experimental.fitting.video import FitSettings, fit_video
from midway_hub.inference.actions.embedding import ClipEncoder
from midway_hub.inference.actions.examples import embed_examples
from midway_hub.inference.flow.function import FlowOptions
from midway_hub.inference.masks.per_frame import SegmentOptions
from midway_hub.inference.retrieval.descriptors import WindowSettings
from midway_hub.inference.retrieval.index import MomentIndex
from midway_hub.inference.retrieval.search import search
from midway_hub.jobs.features import extract_features
from midway_hub.jobs.flow import run_flow_job
from midway_hub.jobs.index import build_index
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.segmentation import run_segmentation_job
from midway_hub.media.clip import Reading
from midway_hub.media.identity import files_identity
from midway_hub.media.sources import Source
from midway_hub.models.storage.identity import network_identity
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.features import FeatureFacts, FeaturesError, claim_features
from midway_hub.training.data.flow.files import PairFiles, PairList
from midway_hub.training.data.flow_provider.providers import CachedFlow, MidwayFlow
from midway_hub.training.data.packs.layout import PackError, PackSettings
from midway_hub.training.data.packs.packing import pack
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.evaluation import actions
from midway_hub.training.evaluation.actions import ActionSet, ClipMethod, evaluate_actions
from midway_hub.training.evaluation.classification import extract_features as extract_image_features
from midway_hub.training.evaluation.classification import network_encoder
from midway_hub.training.evaluation.flow import NetworkFlow, ZeroMotion, evaluate_flow
from midway_hub.training.evaluation.loop import RecordMismatchError
from midway_hub.training.tracker.training import TrackerSettings, train_tracker

CLASSES = {"classes": ("road", "sky"), "palette": ((1, 2, 3), (4, 5, 6)), "layers": [1]}
OUT = Path("out")
FRAMES = Path("frames")
FILES = [FRAMES / f"{number}.bmp" for number in range(3)]
VIDEO = Path("video.y4m")  # uncompressed, like the frames, so that an edit keeps the size


@pytest.fixture
def net(tmp_path, monkeypatch):
    """Work in a folder of inputs, and return a network with both heads."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", tmp_path / OUT)
    monkeypatch.setattr("midway_hub.jobs.sharing.own_cache", lambda _: tmp_path / "locks")
    generator = np.random.default_rng(0)
    FRAMES.mkdir()
    for file in FILES:
        Image.fromarray(generator.integers(0, 256, (32, 32, 3), np.uint8)).save(file)
    frames = [b"FRAME\n" + generator.bytes(32 * 48) for _ in range(4)]
    VIDEO.write_bytes(b"YUV4MPEG2 W32 H32 F2:1 Ip A1:1 C420\n" + b"".join(frames))
    Path("truth.flo").write_bytes(b"PIEH" + np.int32([32, 32]).tobytes() + np.ones((32, 32, 2), np.float32).tobytes())

    return make_minimal_net(flow_head={**CORRELATION, "encoder_side": 32}, segmentation_head=CLASSES)


def edit(file, offset=-2):
    """Change one byte, but neither the size nor the modification time."""
    status = file.stat()
    contents = bytearray(file.read_bytes())
    contents[offset] ^= 0x40
    file.write_bytes(contents)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


# Callers


def flow_job(net):
    run_flow_job(net, [Source((FRAMES,), "clip", "video")], OUT, FlowOptions(size="original"), Reading())


def segmentation_job(net):
    run_segmentation_job(net, [Source((FRAMES,), "clip", "video")], OUT, SegmentOptions(size=32), Reading())


def features_job(net):
    extract_features(net, VIDEO, OUT)


def index(net):
    build_index(net, VIDEO, OUT, windows=WindowSettings(0.5, 0.5), processor=net.image_processor)


def fit(net):
    fit_video(net, FRAMES, OUT, settings=FitSettings(steps=1, hidden=4))


def flow_pairs(count=1):
    pairs = [PairFiles(FILES[0].as_posix(), file.as_posix(), "truth.flo", file.stem) for file in FILES[1:]]
    return PairList("pairs", Path(), pairs[:count])


def flow_evaluation(net):
    evaluate_flow(flow_pairs(), [NetworkFlow(net)], out=OUT, pictures=0)


def flow_cache(net):
    CachedFlow(MidwayFlow("net"), OUT, limit_bytes=1)


def stride(net):
    """A setting that `change_setting` changes, for the callers that take no network."""
    return 1 if net.config.position_resizing == "dino" else 2


def feature_cache(net):
    facts = FeatureFacts("net", "0" * 64, (1,), (32, 32), (2, 2), 8, every=stride(net))
    claim_features(OUT, facts, [("video", str(VIDEO))])


def packing(net):
    pack(VIDEO, OUT, PackSettings(processes=1, every=stride(net)))


def tracker_training(net):
    if not OUT.exists():  # finished weights, so that nothing is trained
        write_materials(Path())
        OUT.mkdir()
        (OUT / "model.safetensors").touch()
    train_tracker(Materials(FRAMES, Path("things")), OUT, TrackerSettings())


def example_embeddings(net):
    embed_examples(ClipEncoder(net), {"wave": [VIDEO]}, Reading(), lambda done, total: None)


def action_evaluation(net):
    dataset = ActionSet(Path(), [VIDEO] * 3, np.array([0, 1, 0]), np.array([False, False, True]))
    evaluate_actions(ClipMethod.load("net", torch.device("cpu")), dataset, out=OUT)


def image_features(net):
    extract_image_features(network_encoder(net, net.image_processor, name="net"), FILES, cache=OUT)


# Changes


def add_adapter(net):
    from peft import LoraConfig, inject_adapter_in_model

    inject_adapter_in_model(LoraConfig(target_modules=["qkv"], init_lora_weights=False), net).eval()


def disable_adapter(net):
    for module in net.modules():
        if hasattr(module, "lora_A"):
            module.enable_adapters(False)


def change_contents(net):
    for file in (FILES[1], VIDEO, Path("truth.flo")):
        edit(file)


@torch.no_grad()
def change_weight(net):
    next(net.parameters()).add_(1)


@torch.no_grad()
def change_adapter(net):
    next(weight for name, weight in net.named_parameters() if "lora_B" in name).add_(1)


def change_setting(net):
    net.config.position_resizing = "bicubic"


CHANGES = {
    "contents": (change_contents, "have changed|pixels"),
    "weight": (change_weight, "sha256|weights"),
    "adapter": (change_adapter, "sha256|weights"),
    "disabled adapter": (disable_adapter, "adapters"),
    "setting": (change_setting, "position_resizing|every"),
}


@dataclass
class Caller:
    error: type[Exception] | None  # None for a cache, which computes again
    changes: tuple[str, ...] = tuple(CHANGES)


CALLERS = {
    flow_job: Caller(OutputExistsError),
    segmentation_job: Caller(OutputExistsError),
    features_job: Caller(OutputExistsError),
    index: Caller(OutputExistsError),
    fit: Caller(ValueError),
    flow_evaluation: Caller(RecordMismatchError),
    tracker_training: Caller(ConfigurationChangedError),
    flow_cache: Caller(ValueError, tuple(CHANGES)[1:]),  # its files are named by the frames' pixels
    feature_cache: Caller(FeaturesError, ("contents", "setting")),
    packing: Caller(PackError, ("contents", "setting")),
    example_embeddings: Caller(None),
    action_evaluation: Caller(None),
    image_features: Caller(None),
}


def results():
    return {file: file.stat().st_mtime_ns for file in OUT.rglob("*") if file.is_file()}


@pytest.mark.whole
@pytest.mark.parametrize("call", CALLERS)
def test_changes_are_noticed(call, net, monkeypatch):
    def run(network):
        monkeypatch.setattr(MidwayNetwork, "from_pretrained", lambda *args, **kwargs: network)
        call(network)

    monkeypatch.setattr(actions, "SHOTS", ())
    caller = CALLERS[call]
    add_adapter(net)
    run(net)

    for name in caller.changes:
        before = results()
        change, named = CHANGES[name]
        changed = copy.deepcopy(net)
        change(changed)
        if caller.error is None:
            run(changed)
            assert len(results()) == len(before) + 1, name
        else:
            with pytest.raises(caller.error, match=named):
                run(changed)
            assert results() == before, name
        if name == "contents":
            change(changed)  # which restores them

    before = results()
    run(net)
    assert results().keys() == before.keys()


@pytest.mark.whole
def test_search_refuses_a_disabled_adapter(net):
    add_adapter(net)
    index(net)
    disable_adapter(net)
    with pytest.raises(ValueError, match="adapters"):
        search(MomentIndex.open(OUT), lambda name: net, VIDEO)


def test_repaired_item_resumes_an_evaluation(net):
    intact = FILES[2].read_bytes()
    FILES[2].write_bytes(bytes(len(intact)))
    with pytest.raises(SampleError, match=FILES[2].name):
        evaluate_flow(flow_pairs(2), [ZeroMotion()], out=OUT, pictures=0)
    FILES[2].write_bytes(intact)
    evaluate_flow(flow_pairs(2), [ZeroMotion()], out=OUT, pictures=0)

    edit(FILES[2])
    with pytest.raises(RecordMismatchError, match="of item 1 have"):
        evaluate_flow(flow_pairs(2), [ZeroMotion()], out=OUT, pictures=0)


# Identities, records and caches


def test_training_settings_are_no_part_of_a_network(net):
    before = network_identity(net)
    net.config.update({"drop_path_rate": 0.5, "encoder_source": "/a/folder", "name_or_path": "other"})
    assert network_identity(net.requires_grad_(False)) == before


def test_copied_files_are_the_same(net):
    assert files_identity([shutil.copytree(FRAMES, "copy", copy_function=shutil.copy)]) == files_identity(FILES)


@pytest.mark.parametrize(("name", "offset"), [("a.mp4", 0), ("a.mp4", -1), ("a.json", 5000), ("a.flo", 5000)])
def test_edit_of_a_large_file(name, offset, tmp_path):
    (tmp_path / name).write_bytes(bytes(2**19))
    before = files_identity([tmp_path / name])
    edit(tmp_path / name, offset)
    assert files_identity([tmp_path / name]) != before


def test_earlier_record_gains_an_identity(tmp_path):
    record = tmp_path / "record.json"
    record.write_text(json.dumps({"size": 1}))
    claim(record, {"size": 1, "identity": {"files": {"first": "a"}}}, advice="")
    claim(record, {"size": 1, "identity": {"files": {"second": "b"}}}, advice="")
    with pytest.raises(ValueError, match="files of first have"):
        claim(record, {"size": 1, "identity": {"files": {"first": "c"}}}, advice="")


def test_cache_entries_differ_by_identity(tmp_path):
    assert cached(tmp_path / "key.npy", {"files": "a"}, lambda: np.array([1])) == [1]
    assert cached(tmp_path / "key.npy", {"files": "b"}, lambda: np.array([3])) == [3]
    assert cached(tmp_path / "key.npy", {"files": "a"}, lambda: np.array([4])) == [1]


@pytest.mark.parametrize(("name", "result"), [("key.npy", np.array(1)), ("key.json", {"a": 1})])
def test_damaged_cache_entry_is_replaced(name, result, tmp_path):
    cached(tmp_path / name, {}, lambda: result)
    next(tmp_path.iterdir()).write_bytes(bytes(9))
    assert cached(tmp_path / name, {}, lambda: result) == result
    assert cached(tmp_path / name, {}, lambda: None) == result
