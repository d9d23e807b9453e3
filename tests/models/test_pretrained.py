"""`from_pretrained`, `save_pretrained` and `push_to_hub` against the installed transformers, argument by argument.

Each table has a row for every argument that transformers declares or documents, so a new one fails a test here.
"""

import inspect
import json
import re
from pathlib import Path

import pytest
import torch
from hub_client import RemoteError, small_network
from huggingface_hub import HfApi, ModelCard, hf_hub_download
from safetensors.torch import save_file
from transformers import Dinov2Config, Dinov2Model, PreTrainedModel
from transformers.utils import PushToHubMixin

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.checkpoints import push_folder, resolve
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork

load = MidwayNetwork.from_pretrained


def arguments_of(function):
    """The names in a function's signature and in the list of arguments of its docstring."""
    documented = re.findall(r"^ {4}(\w+) ?\(.*\):$", inspect.getdoc(function), re.MULTILINE)
    return {*inspect.signature(function).parameters, *documented} - {"self", "cls", "model_args", "kwargs"}


def same(first, second):
    return all(torch.equal(value, second.state_dict()[key]) for key, value in first.state_dict().items())


def names(folder):
    return sorted(path.name for path in Path(folder).glob("model*"))


@pytest.fixture(scope="module")
def net():
    return small_network()


@pytest.fixture(scope="module")
def saved(net, tmp_path_factory):
    """A checkpoint in float32, with a variant in float16 and a narrower checkpoint in a subfolder."""
    folder = tmp_path_factory.mktemp("saved")
    net.save_pretrained(folder)
    save_file({key: value.half() for key, value in net.state_dict().items()}, folder / "model.fp16.safetensors")
    small_network(embed_dim=6).save_pretrained(folder / "narrow")
    return folder


# from_pretrained

LOAD_WORKS = {
    "pretrained_model_name_or_path": (None, lambda net: net.config.embed_dim == 12),
    "subfolder": ("narrow", lambda net: net.config.embed_dim == 6),
    "variant": ("fp16", lambda net: list(net.load_report.sha256) == ["model.fp16.safetensors"] and is_rounded(net)),
    "dtype": (torch.bfloat16, lambda net: net.dtype == torch.bfloat16),
    "attn_implementation": ("eager", lambda net: not net.student.blocks[0].attn.fused_attn),
    "output_loading_info": (True, lambda result: not result[1]["missing_keys"] and result[0].load_report),
    "revision": ("main", lambda net: net.load_report.commit is None),
    "use_safetensors": (None, lambda net: net.load_report),
}
LOAD_REFUSED = {"state_dict": {}, "use_safetensors": False, "gguf_file": "model.gguf", "revision": "v1"}
LOAD_PASSED_ON = (
    *("device_map", "max_memory", "offload_folder", "offload_buffers", "quantization_config", "distributed_config"),
    *("device_mesh", "fusion_config", "weights_only", "disable_mmap", "experts_implementation"),
)
LOAD_TESTED_BELOW = (
    *("config", "ignore_mismatched_sizes", "key_mapping", "proxies"),
    *("cache_dir", "force_download", "local_files_only", "token"),
)


def is_rounded(net):
    return torch.equal(net.student.cls_token, net.student.cls_token.half().float())


def test_load_table_is_complete():
    table = {*LOAD_WORKS, *LOAD_REFUSED, *LOAD_PASSED_ON, *LOAD_TESTED_BELOW}
    assert {"subfolder", "dtype"} < arguments_of(PreTrainedModel.from_pretrained) <= table


@pytest.mark.parametrize("name", LOAD_WORKS)
def test_load_argument_works(saved, name):
    value, holds = LOAD_WORKS[name]
    assert holds(load(**{name: value, "pretrained_model_name_or_path": saved}))


@pytest.mark.parametrize("name", LOAD_REFUSED)
def test_load_argument_is_refused(saved, name):
    with pytest.raises(ValueError, match=name):
        load(saved, **{name: LOAD_REFUSED[name]})


def test_load_arguments_are_passed_on(saved, monkeypatch):
    def record(cls, *args, **kwargs):
        raise LookupError(kwargs)

    monkeypatch.setattr(PreTrainedModel, "from_pretrained", classmethod(record))
    given = {name: f"the {name}" for name in LOAD_PASSED_ON}
    with pytest.raises(LookupError) as caught:
        load(saved, **given)
    received = caught.value.args[0]
    received.setdefault("experts_implementation", getattr(received["config"], "_experts_implementation", None))
    assert given.items() <= received.items()


def test_unknown_argument_is_named(saved):
    with pytest.raises(TypeError, match="subfodler"):
        load(saved, subfodler="narrow")


def test_config(saved):
    config = MidwayConfig.from_pretrained(saved, drop_path_rate=0.25)
    assert load(saved, config=config).config.drop_path_rate == 0.25


def test_ignore_mismatched_sizes(net, saved, caplog):
    with pytest.raises(ValueError, match="pos_embed"):
        load(saved, image_size=64)
    larger = load(saved, image_size=64, ignore_mismatched_sizes=True)
    assert "pos_embed" in caplog.text
    assert 0 < larger.student.pos_embed.std() < 0.1
    assert torch.equal(larger.student.cls_token, net.student.cls_token)


def test_key_mapping(net, tmp_path):
    state = {key.replace("student.", "backbone."): value for key, value in net.state_dict().items()}
    net.config.save_pretrained(tmp_path)
    save_file(state, tmp_path / "model.safetensors", {"format": "pt"})
    assert same(net, load(tmp_path, key_mapping={"^backbone": "student"}))


def test_proxies_warn(saved):
    with pytest.warns(UserWarning, match="proxies"):
        load(saved, proxies={"http": "http://127.0.0.1:9"})


@pytest.mark.parametrize("argument", ["subfolder", "variant"])
@pytest.mark.parametrize("source", ["folder", "midway_pico", "dinov2_small"])
def test_missing_selection_is_named(saved, source, argument):
    with pytest.raises((OSError, ValueError), match=argument):
        load(saved if source == "folder" else source, **{argument: "other"})


def test_device_map_of_encoder(tmp_path):
    config = Dinov2Config(hidden_size=12, num_hidden_layers=1, num_attention_heads=3, image_size=28)
    Dinov2Model(config).save_pretrained(tmp_path)
    assert not hasattr(load(f"transformers:{tmp_path}", device_map={"": "cpu"}).config, "device_map")
    with pytest.raises(ValueError, match="device_map"):
        load(f"transformers:{tmp_path}", device_map={"student": "cpu"})


def test_home_is_expanded(net, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    net.save_pretrained("~/net")
    assert [path.name for path in tmp_path.iterdir()] == ["net"]
    assert same(net, load("~/net/"))


def test_download_options_are_those_of_huggingface_hub():
    shared = arguments_of(PreTrainedModel.from_pretrained) & inspect.signature(hf_hub_download).parameters.keys()
    assert shared - {"proxies"} <= inspect.signature(resolve).parameters.keys()


@pytest.fixture
def published(hub, saved):
    files = {path.relative_to(saved).as_posix(): path.read_bytes() for path in saved.rglob("*.*")}
    hub.put("org/net", files)
    return files


@pytest.mark.whole
def test_repository_selection(hub, cache, published):
    def report(name="org/net", **options):
        return cache.process.call("load_network", name, cache_dir=str(cache.folder), **options)["value"]

    assert report(subfolder="narrow/")["directory"].endswith("narrow")
    assert report(subfolder="narrow", local_files_only=True)["directory"].startswith(str(cache.folder))
    assert list(report(variant="fp16", token=False)["sha256"]) == ["model.fp16.safetensors"]
    commit = hub.put("org/net", published, "refs/pr/1")
    assert report("org/net@refs/pr/1")["commit"] == report(revision="refs/pr/1")["commit"] == commit


def test_force_download(hub, cache, published):
    for force in (False, False, True):
        cache.resolve("org/net", force_download=force)
    assert hub.bodies("model.safetensors") == 2


# save_pretrained

SAVE_WORKS = {
    "save_directory": (None, ["model.safetensors"]),
    "is_main_process": (False, []),
    "max_shard_size": (
        40_000,
        ["model-00001-of-00002.safetensors", "model-00002-of-00002.safetensors", "model.safetensors.index.json"],
    ),
    "variant": ("fp16", ["model.fp16.safetensors"]),
    "save_peft_format": (False, ["model.safetensors"]),
    "save_original_format": (False, ["model.safetensors"]),
    "distributed_checkpoint": (False, ["model.safetensors"]),
}
SAVE_TESTED_BELOW = ("state_dict", "push_to_hub", "token")


def test_save_table_is_complete():
    assert {"variant"} < arguments_of(PreTrainedModel.save_pretrained) <= {*SAVE_WORKS, *SAVE_TESTED_BELOW}
    ours, original = (
        list(inspect.signature(cls.save_pretrained).parameters) for cls in (MidwayNetwork, PreTrainedModel)
    )
    positional = ours[: ours.index("include_encoder")]  # which is keyword-only
    assert positional == original[: len(positional)]


@pytest.mark.parametrize("name", SAVE_WORKS)
def test_save_argument_works(net, tmp_path, name):
    value, expected = SAVE_WORKS[name]
    net.save_pretrained(**{name: value, "save_directory": tmp_path})
    assert names(tmp_path) == expected


def test_state_dict(net, tmp_path):
    other = small_network()
    other.student.cls_token.data += 1
    net.save_pretrained(tmp_path, state_dict=other.state_dict())
    assert same(other, load(tmp_path))


@pytest.mark.parametrize("variant", [None, "v2"])
def test_last_save_is_loaded(net, tmp_path, variant):
    net.save_pretrained(tmp_path, variant="kept")
    for size in ("1GB", 10_000, 40_000, "1GB"):
        latest = small_network()
        latest.save_pretrained(tmp_path, max_shard_size=size, variant=variant)
        assert same(latest, load(tmp_path, variant=variant))
    assert len(names(tmp_path)) == 2
    assert same(net, load(tmp_path, variant="kept"))


def test_other_models_replace_their_weights(tmp_path):
    net = ConvNetwork(ConvConfig(timm="test_resnet"))
    net.save_pretrained(tmp_path)
    net.save_pretrained(tmp_path, max_shard_size="1MB")
    assert "model.safetensors" not in names(tmp_path)


def test_failed_save_keeps_checkpoint(net, tmp_path):
    net.save_pretrained(tmp_path)
    with pytest.raises(ValueError, match=r"(?i)large"):
        small_network(embed_dim=6).save_pretrained(tmp_path, max_shard_size="large")
    assert same(net, load(tmp_path))
    with pytest.raises(NotADirectoryError, match=r"config\.json"):
        net.save_pretrained(tmp_path / "config.json")


@pytest.mark.whole
def test_save_and_push(hub, process, tmp_path):
    hub.token = "hf_me"
    process.call("save_network", str(tmp_path / "net"), push_to_hub=True, token="hf_me", private=True)
    process.call("save_network", str(tmp_path / "net"), push_to_hub=True, token="hf_me", repo_id="org/other")
    assert hub.repos["me/net"].private
    assert {"README.md", "model.safetensors", "preprocessor_config.json"} < hub.repos["org/other"].files().keys()


# push_to_hub

PUSH_WORKS = {
    "repo_id": ("net", lambda repo: b'from_pretrained("me/net")' in repo.files()["README.md"]),
    "commit_message": ("Title", lambda repo: repo.messages[0]["summary"] == "Title"),
    "commit_description": ("Body", lambda repo: repo.messages[0]["description"] == "Body"),
    "private": (True, lambda repo: repo.private),
    "token": ("hf_me", lambda repo: "config.json" in repo.files()),
    "revision": ("draft", lambda repo: "config.json" in repo.files("draft").keys() - repo.files().keys()),
    "create_pr": (True, lambda repo: "config.json" in repo.files("refs/pr/1").keys() - repo.files().keys()),
    "max_shard_size": (10_000, lambda repo: json.loads(repo.files()["model.safetensors.index.json"])),
    "tags": (["mine"], lambda repo: {"mine", "midway"} < {*ModelCard(repo.files()["README.md"].decode()).data.tags}),
}


def test_push_table_is_complete():
    assert {"tags"} < arguments_of(PushToHubMixin.push_to_hub) <= PUSH_WORKS.keys()
    commit_options = PUSH_WORKS.keys() & inspect.signature(HfApi.create_commit).parameters.keys()
    assert commit_options <= inspect.signature(push_folder).parameters.keys()


@pytest.mark.whole
@pytest.mark.parametrize("name", PUSH_WORKS)
def test_push_argument_works(hub, process, name):
    value, holds = PUSH_WORKS[name]
    hub.token = "hf_me"
    process.call("push_network", **{"repo_id": "me/net", "token": "hf_me", name: value})
    assert holds(hub.repos["me/net"])


@pytest.mark.whole
def test_push_to_pull_request(hub, process):
    process.call("push_network", "me/net", create_pr=True)
    hub.log.clear()
    process.call("push_network", "me/net", revision="refs/pr/1")
    assert len(hub.repos["me/net"].messages) == 2
    assert not any("/branch/" in path for _, path, _ in hub.log)


@pytest.mark.whole
@pytest.mark.parametrize(("options", "named"), [({"base": "nobody"}, "nobody"), ({"licence": "MIT"}, "licence")])
def test_refused_push_creates_nothing(hub, process, options, named):
    with pytest.raises(RemoteError, match=named):
        process.call("push_network", "me/net", **options)
    assert hub.repos == {}
