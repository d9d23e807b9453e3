"""A damaged download of an external encoder is removed from the cache, and fetched again."""

import json

import pytest
import timm
from hub_client import RemoteError
from safetensors.torch import save
from transformers import Dinov2Config, Dinov2Model

pytestmark = pytest.mark.whole

SOURCES = {"transformers": "transformers:org/encoder", "timm": "timm:hf-hub:org/encoder"}
DAMAGES = {"truncated": lambda data: data[: len(data) // 2], "changed": lambda data: data[:-1] + bytes([data[-1] ^ 1])}


def encoder_files(library):
    if library == "timm":
        sizes = {"embed_dim": 12, "depth": 1, "num_heads": 3}
        model = timm.create_model("vit_tiny_patch16_224", num_classes=0, **sizes)
        config = json.dumps(
            {"architecture": "vit_tiny_patch16_224", "model_args": sizes, "num_classes": 0, "pretrained_cfg": {}}
        )
    else:
        model = Dinov2Model(Dinov2Config(hidden_size=12, num_hidden_layers=1, num_attention_heads=3, image_size=28))
        config = model.config.to_json_string()
    return {"config.json": config.encode(), "model.safetensors": save(model.state_dict(), {"format": "pt"})}


@pytest.mark.parametrize(
    ("library", "name", "damage"),
    [
        ("transformers", "model.safetensors", "truncated"),
        ("transformers", "model.safetensors", "changed"),
        ("transformers", "config.json", "truncated"),
        ("timm", "model.safetensors", "changed"),
    ],
)
def test_damaged_file_is_fetched_again(hub, cache, library, name, damage):
    def load():
        cache.process.call("load_encoder", SOURCES[library], cache_dir=str(cache.folder))

    files = encoder_files(library)
    hub.put("org/encoder", files)
    load()
    cache.blob(name).write_bytes(DAMAGES[damage](files[name]))
    with pytest.raises(RemoteError, match=name) as caught:
        load()
    assert "CorruptWeightsError" in caught.value.kinds
    load()
    assert cache.blob(name).read_bytes() == files[name]


def test_force_download(hub, cache):
    hub.put("org/encoder", encoder_files("transformers"))
    for force in (False, False, True):
        cache.process.call("load_encoder", SOURCES["transformers"], cache_dir=str(cache.folder), force_download=force)
    assert hub.bodies("model.safetensors") == 2
