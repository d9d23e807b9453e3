"""Saved weights come back as they were, in the requested precision, and those that do not fit are refused."""

import json
import re
import shutil

import pytest
import torch
from locations import ROOT
from safetensors.torch import load_file, save_file
from tiny_networks import MINIMAL, TINY, make_deep_net, make_minimal_net
from transformers import AutoBackbone, AutoModel
from transformers.utils import logging as hf_logging

from midway_hub import MidwayBackbone, MidwayConfig, MidwayNetwork
from midway_hub.cli.installation import examine
from midway_hub.models.running import devices, precision
from midway_hub.models.storage.weight_checks import StoredWeights, WeightsMismatchError


@pytest.mark.parametrize("target_network", ["ema", "shared"])
def test_saved_weights_come_back_equal(tmp_path, target_network):
    net = make_minimal_net(target_network=target_network)
    net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    assert not loaded.training
    assert loaded.state_dict().keys() == net.state_dict().keys()
    torch.testing.assert_close(loaded.state_dict(), net.state_dict(), rtol=0, atol=0)
    assert {k for k, p in loaded.named_parameters() if p.requires_grad} == {
        k for k, p in net.named_parameters() if p.requires_grad
    }


def test_the_load_report_says_what_was_loaded(tmp_path, minimal_net):
    minimal_net.save_pretrained(tmp_path)
    report = MidwayNetwork.from_pretrained(tmp_path).load_report
    assert str(tmp_path) in report.source
    assert report.directory == tmp_path
    assert report.dtype == torch.float32
    assert report.missing == report.unexpected == ()
    assert len(report.sha256["model.safetensors"]) == 64
    assert report.seconds > 0


def test_float32_is_the_default_and_what_is_stored_can_be_kept(tmp_path, minimal_net):
    minimal_net.half().save_pretrained(tmp_path)
    assert MidwayNetwork.from_pretrained(tmp_path).dtype == torch.float32
    for word in ("auto", "stored"):
        assert MidwayNetwork.from_pretrained(tmp_path, dtype=word).dtype == torch.float16
    assert AutoModel.from_pretrained(tmp_path, dtype="auto").dtype == torch.float16
    assert MidwayNetwork.from_pretrained(tmp_path, dtype=torch.bfloat16).load_report.dtype == torch.bfloat16


@pytest.mark.whole
@pytest.mark.parametrize(
    ("flags", "dtype", "said"),
    [
        ("fpu sse2 avx512_bf16", torch.bfloat16, "bfloat16: supported by cpu"),
        ("fpu sse2 avx2", torch.float32, "float32: cpu has no bfloat16"),
    ],
)
def test_best_is_the_precision_that_the_device_is_fastest_in(tmp_path, minimal_net, monkeypatch, flags, dtype, said):
    (tmp_path / "cpuinfo").write_text(f"flags\t\t: {flags}\n")
    monkeypatch.setattr(precision, "CPU_FACTS", tmp_path / "cpuinfo")
    minimal_net.half().save_pretrained(tmp_path)
    for asked in ({"dtype": "best"}, {"torch_dtype": "best"}, {"dtype": "best", "device": "cpu"}):
        net = MidwayNetwork.from_pretrained(tmp_path, **asked)
        assert net.dtype == net.load_report.dtype == dtype
        assert net.load_report.precision.startswith(said)
    assert examine()["would_use"]["precision"] == precision.explain_precision(devices.choose_device())


def test_weights_of_another_architecture_are_refused_key_by_key(tmp_path, deep_net):
    deep_net.save_pretrained(tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps({**config, "levels": [8, 5, 1], "motion_dim": 48}))
    with pytest.raises(ValueError) as error:
        MidwayNetwork.from_pretrained(tmp_path)
    message = str(error.value)
    assert "missing from the file" in message
    assert "unexpected in the file" in message
    assert "wrong shape" in message
    assert "dynamics.motion_tokens: file (1, 10, 24), network (1, 10, 48)" in message


@pytest.fixture(scope="module")
def deep_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("deep")
    make_deep_net().save_pretrained(folder)
    return folder


def edited(folder, saved, **changes):
    """Copy a saved network, with changes to its config.json."""
    shutil.copytree(saved, folder, dirs_exist_ok=True)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, **changes}))
    return folder


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"depth": 13}, "depth is 13, but the file has 12 blocks"),
        ({"depth": 1000}, "depth is 1000, but the file has 12 blocks"),
        ({"predictor_depth": 1024}, "predictor_depth is 1024, but the file has 2 blocks"),
        ({"midway_depth": 3}, "midway_depth is 3, but the file has 1 blocks"),
        ({"levels": [8, 5]}, "unexpected in the file:\n    dynamics.levels.2."),
        ({"motion_dim": 16_383}, "dynamics.motion_tokens: file (1, 10, 24), network (1, 10, 16383)"),
        ({"embed_dim": 16_384}, "student.cls_token: file (1, 1, 48), network (1, 1, 16384)"),
        ({"num_motion_tokens": 16_384}, "dynamics.motion_tokens: file (1, 10, 24), network (1, 16384, 24)"),
        ({"image_size": 16_384}, ", network (1, 1048577, 48)"),
        ({"mlp_ratio": 64}, ", network (3072, 48)"),
        ({"num_channels": 4}, "student.patch_embed.proj.weight: file (48, 3, 16, 16), network (48, 4, 16, 16)"),
        ({"flow_head": {"layer_dims": [8192] * 4}}, "missing from the file:\n    flow_head."),
        (
            {"segmentation_head": {"classes": ["a", "b"], "palette": [[0, 0, 0], [1, 1, 1]], "name": "linear"}},
            "missing from the file:\n    segmentation_head.decoder.classifier.",
        ),
    ],
    ids=str,
)
def test_a_configuration_that_contradicts_its_weights_is_refused_before_it_takes_memory(
    tmp_path, deep_folder, wrong, message
):
    with pytest.raises(ValueError) as error:
        MidwayNetwork.from_pretrained(edited(tmp_path, deep_folder, **wrong))
    assert message in str(error.value)
    assert "Correct config.json" in str(error.value)


def test_a_configuration_is_compared_with_shapes_alone(minimal_net):
    shapes = {name: tuple(value.shape) for name, value in minimal_net.state_dict().items()}

    def build(auto_class, config):
        with torch.device("meta"):
            StoredWeights(shapes, "the file", True).check(auto_class.from_config(config))

    build(AutoModel, minimal_net.config)
    build(AutoBackbone, minimal_net.config)
    mismatch = re.escape("dynamics.motion_tokens: file (1, 10, 24), network (1, 10, 48)")
    with pytest.raises(WeightsMismatchError, match=mismatch):
        build(AutoModel, MidwayConfig(**{**TINY, **MINIMAL, "motion_dim": 48}))


@pytest.mark.parametrize("door", [MidwayNetwork, MidwayBackbone, AutoModel])
@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"depth": 10**6}, r"depth.*1 to 1024"),
        ({"hidden_size": 10**9}, "hidden_size=1000000000"),
        ({"dtype": "float99"}, "dtype must be one of"),
        ({"num_labels": 10**9}, r"num_labels.*at most 65536"),
        ({"depth": 1000}, r"depth.*1000.*12 blocks"),
    ],
    ids=str,
)
def test_absurd_configurations_are_refused_at_every_door(tmp_path, deep_folder, door, wrong, message):
    with pytest.raises(ValueError, match=message):
        door.from_pretrained(edited(tmp_path, deep_folder, **wrong))


def test_an_error_in_a_configuration_names_its_place(tmp_path, deep_folder):
    for wrong in ({"depth": 10**6}, {"grid_size": 5}, {"id2label": {"a": "b"}}, {"rope_scaling": 5, "rope_theta": 7}):
        with pytest.raises(ValueError) as error:
            MidwayNetwork.from_pretrained(edited(tmp_path, deep_folder, **wrong))
        assert f"the configuration in {tmp_path} is invalid" in str(error.value)


def test_numbers_passed_to_loading_are_compared_too(tmp_path, minimal_net):
    minimal_net.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=r"depth.*1 to 1024"):
        MidwayNetwork.from_pretrained(tmp_path, depth=10**6)
    with pytest.raises(ValueError, match=r"dynamics\.motion_tokens: file"):
        MidwayNetwork.from_pretrained(tmp_path, motion_dim=48, strict=False)
    assert MidwayNetwork.from_pretrained(tmp_path, drop_path_rate=0.25).config.drop_path_rate == 0.25
    assert len(MidwayNetwork.from_pretrained(tmp_path, depth=13, strict=False).student.blocks) == 13


def starts_well(net):
    tensors = [*net.parameters(), *net.buffers()]
    return len(tensors) > 0 and all(tensor.data_ptr() % 64 == 0 for tensor in tensors)


@pytest.mark.parametrize("padding", [4, *(pytest.param(more, marks=pytest.mark.whole) for more in (0, 20, 36))])
def test_loaded_weights_start_on_64_bytes_wherever_they_lie_in_the_file(tmp_path, minimal_net, padding):
    minimal_net.save_pretrained(tmp_path)
    weights = load_file(tmp_path / "model.safetensors")
    save_file(weights, tmp_path / "model.safetensors", metadata={"format": "pt", "padding": "x" * padding})
    for door in (MidwayNetwork, AutoModel, MidwayBackbone):
        net = door.from_pretrained(tmp_path)
        assert starts_well(net), door
        assert all(torch.equal(value, weights[key]) for key, value in net.state_dict().items())
    for changes in ({"dtype": "stored"}, {"dtype": torch.bfloat16}, {"attn_implementation": "eager"}):
        assert starts_well(MidwayNetwork.from_pretrained(tmp_path, **changes))


def test_weights_of_a_single_file_and_of_several_start_on_64_bytes(tmp_path, minimal_net):
    minimal_net.save_pretrained(tmp_path / "several", max_shard_size="500KB")
    assert len(list((tmp_path / "several").glob("model-*.safetensors"))) > 1
    assert starts_well(MidwayNetwork.from_pretrained(tmp_path / "several"))
    minimal_net.config.save_pretrained(tmp_path)
    save_file(minimal_net.state_dict(), tmp_path / "alone.safetensors", metadata={"format": "pt"})
    assert starts_well(MidwayNetwork.from_pretrained(tmp_path / "alone.safetensors", cache_dir=tmp_path / "cache"))


def test_torch_hub_gives_weights_that_start_on_64_bytes():
    assert starts_well(torch.hub.load(str(ROOT), "midway_pico_untrained", source="local", trust_repo=True))


def test_the_older_name_of_the_precision_is_honoured(tmp_path, minimal_net):
    minimal_net.save_pretrained(tmp_path)
    for asked in ({"torch_dtype": torch.bfloat16}, {"torch_dtype": "bfloat16"}, {"dtype": "bfloat16"}):
        assert MidwayNetwork.from_pretrained(tmp_path, **asked).dtype == torch.bfloat16
        assert AutoModel.from_pretrained(tmp_path, **asked).dtype == torch.bfloat16
    both = MidwayNetwork.from_pretrained(tmp_path, dtype="float16", torch_dtype=torch.float16)
    assert both.dtype == both.load_report.dtype == torch.float16
    assert MidwayNetwork.from_pretrained(tmp_path, torch_dtype="stored").dtype == torch.float32


@pytest.mark.parametrize(
    ("asked", "message"),
    [
        ({"dtype": torch.float16, "torch_dtype": torch.bfloat16}, "conflicts with .* torch_dtype=torch.bfloat16"),
        ({"dtype": "auto", "torch_dtype": "float32"}, "conflicts with .* torch_dtype=float32"),
        ({"dtype": "float99"}, r"dtype.*float32, float16, bfloat16, float64.*got 'float99'"),
        ({"torch_dtype": torch.int16}, "torch_dtype must be one of"),
        ({"dtype": 16}, "dtype must be one of .*, got 16"),
    ],
    ids=str,
)
def test_precisions_that_cannot_be_are_refused(tmp_path, minimal_net, asked, message):
    minimal_net.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=message):
        MidwayNetwork.from_pretrained(tmp_path, **asked)


@pytest.mark.parametrize("device", ["gpu", "cuda:99", "cuda:x", "meta", "", "cpu:7", 99, "hal9000"])
def test_a_device_that_is_not_there_is_refused_with_those_that_are(device):
    with pytest.raises(ValueError, match=r"device '.*'.*; use 'cpu'"):  # before anything is fetched
        MidwayNetwork.from_pretrained("org/never-asked-for", device=device)


@pytest.mark.skipif(torch.cuda.is_available(), reason="there is a CUDA device")
def test_cuda_without_a_gpu_is_refused_before_anything_is_fetched():
    for device in ("cuda", "cuda:0", torch.device("cuda")):
        with pytest.raises(ValueError, match=r"device 'cuda(:0)?' is not available.*; use 'cpu'"):
            MidwayNetwork.from_pretrained("org/never-asked-for", device=device)


def test_saving_draws_no_bar_and_leaves_the_users_bars_as_they_were(tmp_path, minimal_net, capfd):
    for wanted in (True, False):
        (hf_logging.enable_progress_bar if wanted else hf_logging.disable_progress_bar)()
        try:
            minimal_net.save_pretrained(tmp_path)
            assert hf_logging.is_progress_bar_enabled() is wanted
        finally:
            hf_logging.enable_progress_bar()
    said = capfd.readouterr()
    assert said.out + said.err == ""


def test_unexpected_keys_are_refused_unless_asked_for(tmp_path, minimal_net):
    minimal_net.save_pretrained(tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps({**config, "target_network": "shared"}))
    with pytest.raises(ValueError, match="unexpected in the file"):
        MidwayNetwork.from_pretrained(tmp_path)
    loose = MidwayNetwork.from_pretrained(tmp_path, strict=False)
    assert loose.load_report.unexpected
    assert all(key.startswith("teacher.") for key in loose.load_report.unexpected)
