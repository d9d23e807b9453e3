import copy
import pickle
import sys

import numpy as np
import pytest
import torch
from commands import run_cli
from video_clips import write_clip

import midway_hub as mh
from midway_hub import MidwayNetwork


@pytest.fixture(scope="module")
def frames():
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames([150, 152])[:, ::2, :400:2].copy()


@pytest.fixture
def toy():
    return MidwayNetwork.from_pretrained("midway_pico", dtype="int8")


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("name", ["midway_dinov2_v2", "midway_dino_s16"])
def test_close_to_float32(name, frames):
    exact, quantised = (MidwayNetwork.from_pretrained(name, dtype=dtype) for dtype in ("float32", "int8"))
    images = exact.image_processor(list(frames))["pixel_values"]
    cosines = torch.cosine_similarity(exact.encode(images).last, quantised.encode(images).last)
    assert 0.985 < cosines.mean() < 0.9999
    assert np.equal(*(mh.segment(frames[0], model=net).labels for net in (exact, quantised))).mean() > 0.9
    assert quantised.state_dict().keys() == exact.state_dict().keys()


def test_frames_of_a_batch_are_independent(toy):
    tokens = torch.randn(2, 7, toy.num_features) * torch.tensor([1, 50])[:, None, None]
    encoder = toy.encoder()
    torch.testing.assert_close(encoder.through(tokens, [0])[0][:1], encoder.through(tokens[:1], [0])[0])


@pytest.mark.whole
@pytest.mark.parametrize("write", [lambda weight: weight.data.neg_(), lambda weight: weight[3, 5].add_(50)])
def test_follows_changed_weights(toy, write):
    images = torch.randn(1, 3, 16, 24)
    before = toy.encode(images).last
    write(toy.encoder().blocks[0].mlp.fc2.weight)
    after = toy.encode(images).last
    assert not torch.equal(after, before)
    torch.testing.assert_close(after, copy.deepcopy(toy).encode(images).last)


@pytest.mark.whole
def test_follows_adapters_and_hooks(toy):
    from peft import LoraConfig, get_peft_model

    images = torch.randn(1, 3, 16, 24)
    before = toy.encode(images).last
    adapted = get_peft_model(toy, LoraConfig(target_modules=["qkv"], init_lora_weights=False, lora_alpha=64))
    with torch.no_grad(), pytest.warns(UserWarning, match="int8"):
        expected = adapted.encode(images).last
    merged = adapted.merge_and_unload().encode(images).last
    assert (merged - expected).norm() < 0.3 * (before - expected).norm()

    calls = []
    toy.encoder().blocks[-1].mlp.register_forward_hook(lambda *_: calls.append(1))
    with pytest.warns(UserWarning, match="int8"):
        toy.encode(images)
    assert calls == [1]


@pytest.mark.whole
def test_calling_the_encoder_is_quantised_too(toy):
    images = torch.randn(1, 3, 16, 24)
    torch.testing.assert_close(toy.encoder()(images), toy.encode(images).cls, atol=0, rtol=0)


@pytest.mark.whole
def test_copies_and_new_weights(toy):
    images = torch.randn(1, 3, 16, 24)
    before = toy.encode(images).last
    copied = pickle.loads(pickle.dumps(toy))
    torch.testing.assert_close(copied.encode(images).last, before)
    copied.load_state_dict({key: -value if "fc2" in key else value for key, value in toy.state_dict().items()})
    assert copied.precision == "int8"
    assert not torch.allclose(copied.encode(images).last, before, atol=0.1)


@pytest.mark.whole
@pytest.mark.parametrize(
    "call",
    [
        lambda net: net.unfreeze_encoder(),
        lambda net: net.double().encode(torch.randn(1, 3, 16, 16)),
        lambda net: mh.embed(np.zeros((8, 8, 3), np.uint8), model=net, dtype="float32"),
        lambda net: MidwayNetwork.from_pretrained("timm:test_vit@untrained", dtype="int8"),
    ],
)
def test_unsupported_uses(toy, call):
    with pytest.raises(ValueError, match="int8"):
        call(toy)


def test_gpu_is_refused(monkeypatch):
    monkeypatch.setattr("midway_hub.models.storage.arguments.checked_device", torch.device)
    with pytest.raises(ValueError, match=r"int8.*cuda"):
        MidwayNetwork.from_pretrained("midway_pico", dtype="int8", device="cuda")


def test_missing_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    with pytest.raises(ImportError, match=r"\[export\]"):
        MidwayNetwork.from_pretrained("midway_pico", dtype="int8")


@pytest.mark.matrix(keep=1)
@pytest.mark.whole
@pytest.mark.parametrize("command", ["features", "motion", "segment", "index"])
def test_folders_do_not_mix_precisions(command, tmp_path):
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        write_clip(tmp_path / name / f"{name}.mp4", 3, rate=2)
    options = ("-o", tmp_path / "out", "-m", "midway_pico", "--size", "32")
    assert run_cli(command, tmp_path / "first", *options, "--dtype", "int8").exit_code == 0
    for name in ("first", "second"):
        refused = run_cli(command, tmp_path / name, *options)
        assert (refused.exit_code, "int8" in refused.stderr) == (1, True)
