"""The authors' checkpoints answer `flow` and `segment` with heads that are not part of them."""

import copy
import json
import pickle
import shutil
import warnings
from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers
from commands import run_cli, run_training
from huggingface_hub import constants
from PIL import Image
from tiny_networks import make_minimal_net
from video_clips import write_clip

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.app import capabilities
from midway_hub.export.writing import export_part
from midway_hub.hub.completed import completed_folder
from midway_hub.hub.sources import Resolved
from midway_hub.inference.core import models as loading
from midway_hub.inference.core.model_cache import ModelCache
from midway_hub.models.heads.base import MissingHeadError, build_head
from midway_hub.models.running.segmentation import predict_classes
from midway_hub.models.storage.heads.head_hint import head_hint
from midway_hub.models.storage.identity import network_identity
from midway_hub.registry import COMPLETED, FLOW_MODEL, config_of, get_entry

pytestmark = pytest.mark.filterwarnings("ignore:.*not the paper's")

FRAMES = np.random.default_rng(0).integers(0, 256, (3, 48, 64, 3), dtype=np.uint8)
HEAD = {"name": "guided", "classes": ("road", "car"), "palette": ((1, 1, 1), (2, 2, 2))}


@pytest.fixture(autouse=True)
def _authors_weights(tmp_path, monkeypatch):
    """A tiny network stands for each of the authors' downloads; `tests/hub/test_published_mirror.py` has those."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", tmp_path / "cache")
    monkeypatch.setattr(loading, "_networks", ModelCache(2, loading._version))
    make_minimal_net().save_pretrained("authors")
    folder = tmp_path / "authors"
    files = Resolved(kind="registry name", name="", directory=folder, sha256={})
    monkeypatch.setattr(
        "midway_hub.models.storage.resolving.open_published", lambda entry, *_, **__: replace(files, name=entry.name)
    )


def complete(name="midway_vits_seg", **changes):
    net = make_minimal_net(**changes)
    net.set_head(build_head("segmentation", HEAD, net.config.feature_info))
    net.save_pretrained(completed_folder(name))
    return net.eval()


def saved_files(net, folder):
    net.save_pretrained(folder)
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("name", COMPLETED)
def test_both_heads_answer(name):
    completed = complete(name)
    net = MidwayNetwork.from_pretrained(COMPLETED[name])
    source, target = torch.randn(2, 1, 3, 48, 64)
    expected = MidwayNetwork.from_pretrained(FLOW_MODEL).flow(source, target).flow
    torch.testing.assert_close(net.flow(source, target).flow, expected)
    torch.testing.assert_close(next(net.flow_of_clip([source, target])).flow, expected)
    torch.testing.assert_close(net.segment(source).logits, completed.segment(source).logits)


@pytest.mark.whole
def test_network_is_unchanged(tmp_path):
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")

    def describe(folder):
        return saved_files(net, folder), network_identity(net), [*net.state_dict()], repr(net), pickle.dumps(net)

    saved_files(net, tmp_path / "first")  # saving completes the configuration
    before = describe(tmp_path / "before")
    net.flow(*torch.randn(2, 1, 3, 48, 64))
    net.segment(torch.randn(1, 3, 48, 64))
    assert describe(tmp_path / "after")[:4] == before[:4]
    assert len(pickle.dumps(net)) == len(before[4])
    assert (net.has_flow_head, net.has_segmentation_head, net.heads) == (False, False, {})


@pytest.mark.whole
def test_compile_reaches_a_head_that_is_loaded_already():
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")
    images = torch.randn(2, 3, 48, 64)
    expected = net.segment(images).logits
    graphs = []
    torch.compiler.reset()
    net.compile(backend=lambda graph, _: graphs.append(graph) or graph.forward)
    net.encode(images)
    graphs.clear()
    torch.testing.assert_close(net.segment(images).logits, expected)
    assert len(graphs) == 1


def test_one_warning_names_the_flow_head():
    net = MidwayNetwork.from_pretrained("midway_vits")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        net.flow(*torch.randn(2, 1, 3, 48, 64))
        net.to(torch.float64).float().flow(*torch.randn(2, 1, 3, 48, 64))
        mh.flow(FRAMES, model=net)
    assert ["all_pairs_flow_head" in str(warning.message) for warning in caught] == [True]
    assert caught[0].filename == __file__


@pytest.mark.whole
def test_heads_are_frozen_and_follow_the_network():
    complete()
    with torch.inference_mode():
        net = MidwayNetwork.from_pretrained("midway_vits")
        net.flow(*torch.randn(2, 1, 3, 48, 64))
    net = copy.deepcopy(MidwayNetwork.from_pretrained("midway_vits"))
    source, target = torch.randn(2, 1, 3, 48, 64)
    with torch.inference_mode():
        net.flow(source, target)
    assert not net.train().flow(source, target).flow.requires_grad

    net.flow(source.requires_grad_(), target).flow.sum().backward()
    assert source.grad.abs().sum() > 0
    assert net.eval().to(torch.bfloat16).segment(target).labels.shape == (1, 48, 64)


def test_encoded_frames_share_the_encoder_pass():
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")
    passes = []
    net.teacher.patch_embed.register_forward_hook(lambda *_: passes.append(1))
    frame = net.encode_frame(torch.randn(1, 3, 48, 64), heads=["features", "flow", "segmentation"])
    net.segment(frame)
    net.flow(frame, frame)
    net.encode(frame)
    assert len(passes) == 1
    with pytest.raises(ValueError, match="another network"):
        MidwayNetwork.from_pretrained("midway_vits").segment(frame)


def test_missing_segmentation_head_names_one_command(hub):
    with pytest.raises(MissingHeadError) as error:
        MidwayNetwork.from_pretrained("midway_vitb").segment(torch.randn(1, 3, 48, 64))
    assert str(error.value).split("`")[1::2] == ["midway-hub train complete midway_vitb_bdd100k"]


def test_head_of_another_encoder_is_refused():
    complete(position_resizing="bicubic")
    with pytest.raises(MissingHeadError, match="midway_vits_seg"):
        MidwayNetwork.from_pretrained("midway_vits").segment(torch.randn(1, 3, 48, 64))


def test_finetuning_outdates_the_segmentation_head():
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")
    images = torch.randn(1, 3, 48, 64)
    net.segment(images)
    with torch.no_grad():
        net.teacher.norm.weight.mul_(2)
    with pytest.raises(MissingHeadError, match="FOLDER"):
        net.segment(images)


@pytest.mark.whole
def test_tasks_name_the_heads():
    complete()
    flow = mh.flow(FRAMES, model="midway_vits")
    np.testing.assert_allclose(flow.flow, mh.flow(FRAMES).flow, atol=1e-4)
    assert flow.model == "midway_vits_bdd100k + all_pairs_flow_head_v3"
    assert mh.track(FRAMES, [(9, 9)], model="midway_vits", method="flow", size=48).model == flow.model
    assert mh.PointTracker("midway_vits", method="flow").step(FRAMES[0]).model == flow.model
    assert mh.segment(FRAMES, model="midway_vits").model == "midway_vits_bdd100k + midway_vits_seg"

    stream = mh.MotionStream(MidwayNetwork.from_pretrained("midway_vits"), flow=True, segmentation=True)
    output = [stream.push(frame) for frame in FRAMES][-1]
    assert (output.flow.shape, output.labels.shape) == ((48, 64, 2), (48, 64))


def test_default_tracker_stays_that_of_the_dynamics():
    assert mh.track(FRAMES, [(9, 9)], model="midway_vits", size=48)._about["options"]["method"] == "dynamics"


@pytest.mark.whole
@pytest.mark.parametrize(("command", "head"), [("flow", "all_pairs_flow_head_v3"), ("segment", "midway_vits_seg")])
def test_commands_write_and_resume_folders(command, head, tmp_path):
    complete()
    write_clip(tmp_path / "clip.mp4", 3)
    for _ in range(2):
        ran = run_cli(command, "clip.mp4", "-m", "midway_vits", "-o", "out", "--json")
        assert ran.exit_code == 0, ran.output
    facts = json.loads(ran.stdout)
    assert facts["model"] == f"midway_vits + {head}"
    assert facts["finished_before"]


def test_training_export_and_evaluation_need_attached_heads(tmp_path):
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")
    images = torch.randn(1, 3, 48, 64)
    net.flow(images, images)
    with pytest.raises(MissingHeadError, match=r"heads=.*all_pairs_flow_head"):
        export_part(net, "flow.onnx", part="flow")
    with pytest.raises(MissingHeadError, match=r"heads=.*midway_vits_seg"):
        predict_classes(net, images)
    ran = run_training("evaluate", "flow", "--dataset", "world", "--limit", "1", "-m", "midway_vits", "-o", "scores")
    assert ran.exit_code == 1
    assert "flow head" in ran.output + str(ran.exception)

    attached = MidwayNetwork.from_pretrained("midway_vits", heads=["all_pairs_flow_head_v3", "midway_vits_seg"])
    assert set(attached.heads) == {"flow", "segmentation"}


def test_saved_copy_has_no_default_heads():
    shutil.copytree("authors", "copy")
    Image.fromarray(FRAMES[0]).save("frame.png")
    with pytest.raises(MissingHeadError):
        mh.flow("frame.png", "frame.png", model="./copy")


def test_loading_with_classes_attaches_the_default_head():
    complete()
    net = MidwayNetwork.from_pretrained("midway_vits", classes=["car"])
    assert net.segment(torch.randn(1, 3, 48, 64)).classes == ("car", "other")
    assert not net.is_finetuned()


def test_pipeline_names_the_classes_of_the_default_head():
    complete()
    net = transformers.AutoModelForSemanticSegmentation.from_pretrained("midway_vits", config=make_minimal_net().config)
    segmenter = transformers.pipeline("image-segmentation", model=net, image_processor=net.image_processor)
    labels = {segment["label"] for segment in segmenter(Image.fromarray(FRAMES[0]))}
    assert labels
    assert labels <= {"road", "car"}


def test_app_shows_the_default_heads_that_are_available():
    net = MidwayNetwork.from_pretrained("midway_vits")
    assert (capabilities.has_flow(net), capabilities.has_real_classes(net)) == (True, False)
    complete()
    assert capabilities.has_real_classes(MidwayNetwork.from_pretrained("midway_vits"))


def test_replica_uses_the_default_head():
    def replicate(module):  # as `nn.DataParallel` does, which needs GPUs
        replica = module._replicate_for_data_parallel()
        vars(replica).update(
            {name: None if each is None else each.clone() for name, each in module._parameters.items()}
        )
        replica._modules = {name: None if each is None else replicate(each) for name, each in module._modules.items()}
        return replica

    complete()
    net = MidwayNetwork.from_pretrained("midway_vits")
    images = torch.randn(1, 3, 48, 64)
    assert loading.model_name(replicate(net)) == "midway_vits_bdd100k"
    torch.testing.assert_close(replicate(net).segment(images).logits, net.segment(images).logits)


@pytest.mark.parametrize("name", ["midway_dino_s16", "midway_dinov2_v3"])
def test_hint_names_a_head_for_the_same_encoder(name):
    assert f'attach_head("{name}"' in head_hint("segmentation", None, config_of(get_entry(name))["encoder"])
