"""DINOv2-small and DINO ViT-S/16 are read straight from their files, and damage is still noticed."""

import os
import shutil
from dataclasses import replace

import pytest
import torch

from midway_hub import MidwayNetwork
from midway_hub.hub.errors import CorruptWeightsError
from midway_hub.models.encoders import importing
from midway_hub.models.encoders.importing import imported, known_source, load_encoder
from midway_hub.models.encoders.libraries import download_external, load_external

DINOV2 = "transformers:facebook/dinov2-small"
DINO = "timm:vit_small_patch16_224.dino"
DAMAGES = {
    "truncated": lambda data: data[: len(data) // 2],
    "changed": lambda data: data[:-2] + bytes([data[-2] ^ 1]) + data[-1:],
    "renamed": lambda data: data.replace(b'"layernorm.bias"', b'"layernorm.bian"', 1),
}


@pytest.fixture
def weights(tmp_path):
    """The weight file in a copy of the default model's cached encoder, which has been loaded once."""
    snapshot = download_external(known_source(DINOV2)).parent
    copy = tmp_path / "models--facebook--dinov2-small" / "snapshots" / snapshot.name
    shutil.copytree(snapshot, copy)
    load(tmp_path)
    return copy / "model.safetensors"


def load(cache):
    return MidwayNetwork.from_pretrained("midway_dinov2_v3", cache_dir=cache, local_files_only=True)


def damage(file, kind):
    """Damage a file without changing its time stamp, so that no record of its checksum expires."""
    status = file.stat()
    file.write_bytes(DAMAGES[kind](file.read_bytes()))
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.whole
@pytest.mark.parametrize("name", [DINOV2, DINO])
def test_encoder_equals_that_of_its_library(name, monkeypatch):
    source = known_source(name)
    expected = imported(load_external(source))
    monkeypatch.delattr(importing, "load_external")
    with torch.inference_mode():
        encoder = load_encoder(source)

    assert (encoder.config, encoder.published) == (expected.config, expected.published)
    torch.testing.assert_close(encoder.state_dict(), expected.state_dict(), atol=0, rtol=0)
    assert not encoder.training
    assert not any(weight.requires_grad or weight.is_inference() for weight in encoder.parameters())


@pytest.mark.whole
@pytest.mark.parametrize("kind", ["truncated", "changed"])
def test_damaged_file_is_removed(weights, tmp_path, kind):
    damage(weights, kind)
    with pytest.raises(CorruptWeightsError, match=r"facebook/dinov2-small.*model\.safetensors"):
        load(tmp_path)
    assert not weights.exists()


@pytest.mark.whole
def test_damaged_name_is_refused(weights, tmp_path):
    damage(weights, "renamed")
    with pytest.raises(ValueError, match=r"layernorm\.bias"):
        load(tmp_path)


@pytest.mark.whole
def test_weights_do_not_map_the_file(weights, tmp_path):
    net = load(tmp_path)
    with weights.open("r+b") as file:
        file.write(bytes(weights.stat().st_size))
    assert net.encoder().has_published_weights()


@pytest.mark.whole
def test_other_pinned_weights_are_refused(weights, tmp_path):
    source = replace(known_source(DINOV2), revision=weights.parent.name, sha256=known_source(DINO).sha256)
    with pytest.raises(CorruptWeightsError):
        load_encoder(source, cache_dir=tmp_path, local_files_only=True)
