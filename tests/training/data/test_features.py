"""Training dynamics on a frozen encoder, from cached features or with the encoder in the loop."""

import json
import signal
from dataclasses import replace
from functools import partial

import pytest
import torch
from commands import invoke
from pack_clips import contents
from processes import run_python
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from timed_videos import write_timed
from transformers import Dinov2Config, Dinov2Model
from video_clips import number_of, write_clip

from midway_hub import MidwayNetwork
from midway_hub._utils.files.json import DamagedFileError
from midway_hub.cli import app as hub_app
from midway_hub.training.__main__ import app
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features as store
from midway_hub.training.data.features import FeaturesError
from midway_hub.training.runs.feature_cache import FeatureCache
from midway_hub.training.runs.pretraining import build_parts, open_source, pretrain
from midway_hub.training.runs.pretraining_config import load_config

SMALL = (
    "model.motion_dim=16",
    "views.size=[48,64]",
    "data.gap.frames=[2,8]",
    "data.workers=0",
    "data.visits_per_step=2",
    "data.pairs_per_visit=2",
    "steps=4",
    "method.warmup_epochs=0",
    "method.eps=1.0e-4",  # so that rounding in gradients near 0 stays rounding in the weights
    "engine.log_every=1",
    "engine.progress=false",
)


def config(source, path, *overrides):
    return load_config("small/latent_dynamics", [*SMALL, f"data.source={source}", f"data.path={path}", *overrides])


def cached(clips, folder, *overrides, **options):
    cache = FeatureCache(config("videos", clips, *overrides), folder, device="cpu", **options)
    return cache.write(cache.forecast())


def command(program, *arguments):
    ran = invoke(program, *arguments)
    return ran.exit_code, ran.stdout, ran.stderr


@pytest.fixture(scope="module")
def clips(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clips")
    (folder / "day").mkdir()
    for name, frames in (("day/a.mp4", 40), ("b.mp4", 25), ("c.mkv", 33)):
        write_clip(folder / name, frames)
    return folder


@pytest.fixture(scope="module")
def features(clips, tmp_path_factory):
    """All frames, in float32."""
    folder = tmp_path_factory.mktemp("features") / "float32"
    cached(clips, folder, dtype="float32")
    return folder


@pytest.fixture(scope="module")
def run(features, tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs") / "features"
    assert pretrain(config("features", features), folder).state == "finished"
    return folder


def weights(run):
    return load_file(run / "checkpoints" / "step_4" / "network.safetensors")


@pytest.mark.whole
def test_cached_training_matches_uncached(run, clips, tmp_path):
    pretrain(config("videos", clips), tmp_path / "run")
    ours, theirs = weights(run), weights(tmp_path / "run")
    assert ours.keys() == theirs.keys()
    for name in ours:
        torch.testing.assert_close(ours[name], theirs[name], rtol=1e-4, atol=1e-6, msg=name)
    before = build_parts(config("videos", clips)).method.network.state_dict()
    assert max(float((ours[name] - before[name]).abs().max()) for name in ours if "levels" in name) > 1e-4


@pytest.mark.whole
def test_cached_grid_windows_match_uncached(features, clips):
    losses = []
    for source, path in (("features", features), ("videos", clips)):
        parts = build_parts(config(source, path, "method.window=0.3"))
        batch = parts.batches.finish(next(iter(parts.batches.iterate(0, 1))), torch.device("cpu"))
        torch.manual_seed(3)
        losses.append(parts.method.network(batch).losses)
    assert parts.method.network.window == (3, 4)
    assert parts.method.network.model.config.grid_size == 4
    for name, loss in losses[0].items():
        torch.testing.assert_close(loss, losses[1][name], rtol=1e-4, atol=1e-6)


@pytest.mark.whole
def test_features_and_videos_sample_same_pairs(features, clips):
    import numpy as np

    ours, theirs = (open_source(config(*where)) for where in (("features", features), ("videos", clips)))
    for item in range(3):
        pairs = [source.clips(item, 3, np.random.default_rng(item)) for source in (ours, theirs)]
        assert [(c.name, c.frames) for c in pairs[0]] == [(c.name, c.frames) for c in pairs[1]]
        assert [c.seconds for c in pairs[0]] == pytest.approx([c.seconds for c in pairs[1]])
        assert [number_of(frame) for frame in pairs[1][0].pictures] == list(pairs[0][0].frames)


@pytest.mark.whole
def test_forecast_matches_written_cache(clips, tmp_path):
    cache = FeatureCache(config("videos", clips), tmp_path / "f", every=3, device="cpu")
    forecast = cache.forecast()
    assert not (tmp_path / "f").exists()
    written = cache.write(forecast)
    size = sum(path.stat().st_size for path in (tmp_path / "f").rglob("*") if path.is_file())
    assert written.frames == forecast.frames == 14 + 9 + 11
    assert size == pytest.approx(forecast.bytes, rel=0.05)
    with safe_open(next((tmp_path / "f").rglob("a.mp4-00001-of-00001.safetensors")), "np") as file:
        assert file.get_slice("block_2").get_dtype() == "F16"
        assert file.get_tensor("frame_indices").tolist() == list(range(0, 40, 3))


JOB = """
import os, signal, sys
from pathlib import Path
from midway_hub.training.data import features as store
from tests.training.data.test_features import config, FeatureCache

store.SHARD_BYTES = 400_000
cache = FeatureCache(config("videos", sys.argv[1]), Path(sys.argv[2]), batch=8, device="cpu")
done = 0

def progress(frames):
    global done
    done += frames
    if done > 30:
        os.kill(os.getpid(), signal.SIGKILL)

cache.write(cache.forecast(), progress)
"""


@pytest.mark.slow
def test_caching_resumes_after_kill(clips, tmp_path, monkeypatch):
    folder = tmp_path / "killed"
    ran = run_python("-c", JOB, clips, folder)
    assert ran.returncode == -signal.SIGKILL
    finished = {name: digest for name, digest in contents(folder).items() if "-of-" in name}
    assert finished
    with pytest.raises(FeaturesError, match=r"\d of 3 videos are missing"):
        open_source(config("features", folder))
    monkeypatch.setattr(store, "SHARD_BYTES", 400_000)
    cached(clips, folder, batch=8)
    assert finished.items() <= contents(folder).items()
    assert not list(folder.glob(".midway-hub*"))
    cached(clips, tmp_path / "undisturbed", batch=8)
    assert contents(tmp_path / "undisturbed") == contents(folder)


@pytest.mark.whole
def test_two_processes_write_the_same_cache(clips, tmp_path, monkeypatch):
    monkeypatch.setattr(store, "SHARD_BYTES", 400_000)
    cached(clips, tmp_path / "one", "views.size=32")
    for rank in (1, 0):
        monkeypatch.setenv("RANK", str(rank))
        monkeypatch.setenv("WORLD_SIZE", "2")
        assert cached(clips, tmp_path / "two", "views.size=32").frames > 20
    assert contents(tmp_path / "two") == contents(tmp_path / "one")


def test_later_ranks_read_only_their_videos(clips, tmp_path, monkeypatch):
    read = []
    monkeypatch.setattr(store, "MIN_VIDEOS_PER_PROCESS", 1)
    monkeypatch.setattr(store, "files_identity", lambda paths: read.extend(paths) or "hash")
    cache = FeatureCache(config("videos", clips, "views.size=32"), tmp_path / "features", device="cpu", every=16)
    store.write_features(cache.videos, cache.folder, cache.writer, rank=1, world_size=2)
    assert read == [cache.videos[1][1]]


@pytest.mark.whole
def test_unreadable_video_is_reported_and_skipped(clips, tmp_path):
    (tmp_path / "clips").mkdir()
    (tmp_path / "clips" / "good.mp4").write_bytes((clips / "b.mp4").read_bytes())
    (tmp_path / "clips" / "broken.mp4").write_bytes(b"no video" * 100)
    written = cached(tmp_path / "clips", tmp_path / "f")
    assert [name for name, _ in written.failed] == ["broken.mp4"]
    parts = build_parts(config("features", tmp_path / "f", "data.max_rejected=0.5"))
    assert next(iter(parts.batches.iterate(0, 1)))["payload"] is not None


@pytest.mark.whole
def test_mismatched_features_are_rejected(features, tmp_path):
    with pytest.raises(ValueError, match=r"midway:midway_pico, but model.encoder is timm:test_vit@untrained"):
        build_parts(config("features", features, "model.encoder=timm:test_vit@untrained"))
    with pytest.raises(ValueError, match=r"48×64 pixels .* blocks \[0, 1, 2\] at 64×64"):
        build_parts(config("features", features, "views.size=64"))
    midway = load_config("small/midway", ["data.source=features", f"data.path={features}", "data.gap.frames=[2,8]"])
    with pytest.raises(ValueError, match=r"method midway trains on frames.*latent_dynamics"):
        build_parts(midway)
    with pytest.raises(FeaturesError, match="contains no features"):
        build_parts(config("features", tmp_path))


@pytest.mark.whole
@pytest.mark.parametrize("is_complete", [True, False])
def test_wrong_times_are_not_reused(tmp_path, monkeypatch, is_complete):
    (videos := tmp_path / "videos").mkdir()
    write_timed(videos / "even.mp4", range(4))
    write_timed(videos / "raw.h264", range(4), rate=60)
    monkeypatch.setattr(store.FeatureFacts, "shard_frames", 2)
    cache = FeatureCache(config("videos", videos, "views.size=32"), tmp_path / "features", device="cpu")
    write = partial(store.write_features, cache.videos, cache.folder, cache.writer)
    write()

    # Make it a cache of 0.7, which counted 25 frames per second in a raw stream
    metadata = json.loads((cache.folder / "features.json").read_text())
    del metadata["identity"]["revision"]
    (cache.folder / "features.json").write_text(json.dumps(metadata))
    first, second = sorted(cache.folder.glob("raw*"))
    arrays = {name: tensor.clone() for name, tensor in load_file(first).items()}
    save_file(arrays | {"timestamps": arrays["frame_indices"].double() / 25}, first)
    if not is_complete:
        second.unlink()

    with pytest.raises(FeaturesError, match=r"raw\.h264") as caught:
        write()
    assert "even.mp4" not in str(caught.value)
    first.unlink()
    assert write().kept == 1
    assert load_file(first)["timestamps"].tolist() == pytest.approx([0, 1 / 60], abs=1e-4)


def test_damaged_shard_is_named(features, tmp_path):
    import shutil

    folder = tmp_path / "f"
    shutil.copytree(features, folder)
    file = next(folder.rglob("b.mp4*"))
    file.write_bytes(file.read_bytes()[:-100])
    with pytest.raises(DamagedFileError, match=r"b.mp4-00001-of-00001.safetensors.*damaged.*delete.*run"):
        open_source(config("features", folder))


@pytest.mark.whole
def test_invalid_requests_fail_before_writing(clips, features, tmp_path):
    cache = FeatureCache(config("videos", clips), tmp_path / "f", device="cpu")
    with pytest.raises(FeaturesError, match=r"needs about .* GB, but only"):
        cache.write(replace(cache.forecast(), bytes=2**70))
    assert not (tmp_path / "f").exists()
    with pytest.raises(FeaturesError, match=r"facts\.dtype was 'float32', now 'float16'"):
        cached(clips, features)
    (tmp_path / "one").mkdir()
    write_clip(tmp_path / "one" / "a.mp4", 20)
    cached(tmp_path / "one", tmp_path / "f", "views.size=32")
    write_clip(tmp_path / "one" / "a.mp4", 21)
    with pytest.raises(FeaturesError, match="videos_hash was"):
        cached(tmp_path / "one", tmp_path / "f", "views.size=32")
    with pytest.raises(ConfigError, match="every=2 and fps=5"):
        cached(clips, tmp_path / "f", every=2, fps=5)
    with pytest.raises(ConfigError, match="float16 or float32, got 'int8'"):
        cached(clips, tmp_path / "f", dtype="int8")
    with pytest.raises(ConfigError, match=r"data.source=videos"):
        FeatureCache(load_config("small/latent_dynamics"), tmp_path / "f")
    with pytest.raises(ConfigError, match=r"method midway .*model\.encoder is timm:x"):
        load_config("small/midway", ["model.encoder=timm:x"])
    with pytest.raises(ConfigError, match=r"model\.encoder to timm:NAME"):
        load_config("small/latent_dynamics", ["model.encoder=null"])


@pytest.mark.whole
def test_checkpoint_of_another_encoder_is_rejected(run, clips):
    network = build_parts(config("videos", clips)).method.network
    state = weights(run)
    network.load_state_dict(state)
    state["_extra_state"] = state["_extra_state"].flip(0)
    with pytest.raises(ValueError, match="weights of midway:midway_pico have changed"):
        network.load_state_dict(state)


def test_encoder_is_identified_by_hash(tmp_path):
    facts = store.FeatureFacts("transformers:a/b@old", "0" * 64, (1, 2), (32, 32), (2, 2), 8)
    (tmp_path / "a.mp4").write_bytes(b"video")
    videos = [("a.mp4", str(tmp_path / "a.mp4"))]
    for same in (facts, replace(facts, encoder="transformers:a/b@new")):
        store.claim_features(tmp_path / "f", same, videos)
    with pytest.raises(FeaturesError, match=r"facts.encoder_sha256 was '0+', now '1+'"):
        store.claim_features(tmp_path / "f", replace(facts, encoder_sha256="1" * 64), videos)


@pytest.mark.whole
def test_warm_start_from_exported_dynamics(run, features):
    begun = ("features", features, f"start.weights={run / 'export'}")
    state, before = build_parts(config(*begun)).method.network.state_dict(), weights(run)
    for name, value in before.items():
        torch.testing.assert_close(state[name], value, rtol=0, atol=0, msg=name)
    with pytest.raises(ConfigError, match=r"midway:midway_pico; set model\.encoder=null"):
        build_parts(config(*begun, "model.encoder=timm:test_vit@untrained"))
    with pytest.raises(ConfigError, match=r"data\.source=features .*replay\.share=0"):
        build_parts(config("features", features, "replay.share=0.5"))


@pytest.mark.whole
def test_float16_overflow_fails_before_writing(clips, tmp_path):
    sizes = {"hidden_size": 16, "num_hidden_layers": 4, "num_attention_heads": 2, "patch_size": 14, "image_size": 28}
    encoder = Dinov2Model(Dinov2Config(**sizes))
    encoder.layernorm.weight.data.fill_(1e5)
    encoder.save_pretrained(tmp_path / "loud")
    chosen = (f"model.encoder=transformers:{tmp_path / 'loud'}", "views.size=[28,42]")
    with pytest.raises(FeaturesError, match=r"loud reach .*65504.*--dtype"):
        cached(clips, tmp_path / "f", *chosen)
    assert not (tmp_path / "f").exists()
    assert cached(clips, tmp_path / "f", *chosen, dtype="float32", every=8).frames == 14


@pytest.mark.whole
def test_cache_features_command_and_dry_run(clips, tmp_path):
    options = (
        "small/latent_dynamics",
        *SMALL,
        "data.source=videos",
        f"data.path={clips}",
        "--every",
        8,
        "--device",
        "cpu",
    )
    code, out, _ = command(app, "cache-features", *options, "-o", tmp_path / "f", "--dry-run")
    assert code == 0
    assert "3 videos, about 14 frames" in out
    assert not (tmp_path / "f").exists()
    code, out, _ = command(app, "cache-features", *options, "-o", tmp_path / "f")
    assert code == 0
    assert "14 frames computed" in out


@pytest.mark.whole
def test_inference_commands_accept_the_export(run, clips, tmp_path):
    network, clip = run / "export", clips / "b.mp4"
    assert "midway:midway_pico, frozen, not in this folder" in " ".join(command(hub_app, "info", network)[1].split())
    size = ("--model", network, "--size", 64)
    for what, *arguments in (
        ("features", clip, "-o", tmp_path / "features", *size, "--every", 8),
        ("motion", clip, "-o", tmp_path / "motion", *size, "--every", 8),
        ("track", clip, "--grid", 2, "-o", tmp_path / "tracks.mp4", *size, "--every", 12),
        ("pca", clip, "-o", tmp_path / "pca.mp4", *size, "--every", 12),
    ):
        code, out, err = command(hub_app, what, *arguments)
        assert code == 0, (what, out, err)


@pytest.mark.slow
def test_flow_head_trains_on_the_export(run, tmp_path):
    small = (
        "task.head={kind: correlation, pyramid_dims: [8, 8, 8], depth: 0, match_dim: 8, hidden_dim: 8, context_dim: 8, "
        "motion_dim: 8, levels: 2, updates: 1, refinements: 1}",
        *("data.world.size=[32,48]", "data.batch_size=2", "data.workers=0", "evaluation.limit=2", "steps=1"),
    )
    options = (f"start.weights={run / 'export'}", "start.freeze_encoder=true", "start.model={}", *small)
    code, _, err = command(app, "flow", "small/flow_correlation", *options, "--run-dir", tmp_path / "run")
    assert code == 0, err
    net = MidwayNetwork.from_pretrained(tmp_path / "run" / "export")
    assert net.config.encoder["source"] == "midway:midway_pico"
    assert net.flow(torch.randn(1, 3, 50, 70), torch.randn(1, 3, 50, 70)).flow.shape == (1, 2, 50, 70)
