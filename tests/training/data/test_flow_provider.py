"""Flow providers, the flow cache, validity masks and flow crops."""

import errno
import json
import multiprocessing
import os
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from pydantic import ValidationError
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.media.flow import FlowFileError, read_flow, write_flow
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.layers.flow import warp
from midway_hub.models.running.flow_baselines import DIS, RAFT
from midway_hub.training.data.flow_provider import (
    CachedFlow,
    FlowProviderSettings,
    crop_flow,
    ddflow_occluded,
    forward_backward_error,
    forward_backward_occluded,
    in_frame,
    open_flow_provider,
    valid_pixels,
)
from midway_hub.training.data.flow_provider import providers as providers_module
from midway_hub.training.data.flow_provider.providers import FilesFlow, only_known
from midway_hub.training.data.views.transforms import normalise

NAN = float("nan")


def opened(provider, **values):
    return open_flow_provider(FlowProviderSettings(provider=provider, **values))


def noise(batch=2, height=40, width=56, seed=0):
    return torch.from_numpy(np.random.default_rng(seed).integers(0, 256, (batch, 3, height, width)).astype(np.uint8))


def shifted(x, y, height=72, width=96):
    """A smooth picture and the same moved by whole pixels: two of (1, 3, height, width), flow (x, y)."""
    coarse = torch.from_numpy(np.random.default_rng(3).uniform(0, 255, (1, 3, 30, 30)))
    large = torch.nn.functional.interpolate(coarse, size=(height + 40, width + 40), mode="bicubic").clamp(0, 255).byte()
    return large[..., 20 : 20 + height, 20 : 20 + width], large[..., 20 - y : 20 - y + height, 20 - x : 20 - x + width]


def constant(x, y, height=6, width=8):
    return torch.tensor([x, y], dtype=torch.float32).view(1, 2, 1, 1).expand(1, 2, height, width).clone()


class Counting:
    """A provider whose flow follows from the frames, and which counts the pairs that it was asked for."""

    device = torch.device("cpu")

    def __init__(self, kind="counting", unknown=False):
        self.kind, self.unknown, self.asked, self.named = kind, unknown, 0, None

    def __call__(self, first: Tensor, second: Tensor, *, names=None) -> Tensor:
        self.asked, self.named = self.asked + len(first), names
        flow = (first.float() - second.float())[:, :2] / 7
        if self.unknown:
            flow[:, :, 0, 0] = NAN
        return flow

    def fingerprint(self):
        return {"kind": self.kind, "numbers": [1, 2]}


# -- settings ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"provider": "raft_larg"},
            r"flow provider 'raft_larg'; did you mean 'raft_large'",
        ),
        ({"provider": "raft_large=x.pth"}, "did you mean 'raft_large'"),
        ({"provider": "midway:"}, "flow provider 'midway:'"),
        ({"provider": "files"}, "got provider=files and path=None"),
        ({"provider": "dis", "path": "."}, "provider=files needs a path"),
        ({"provider": "dis", "weights": "x.pth"}, "provider=dis takes no weights"),
        ({"provider": "dis", "updates": 3}, "provider=dis is not iterative"),
        ({"provider": "world", "cache": "c"}, "provider=world .*set cache to null"),
        ({"provider": "files", "path": ".", "cache": "c"}, "set cache to null"),
        ({"provider": "dis", "cache_gib": 0}, "greater than 0"),
        ({"provider": "dis", "occlusion": "brox"}, "forward_backward"),
    ],
)
def test_invalid_settings_raise(values, message):
    with pytest.raises(ValidationError, match=message):
        FlowProviderSettings(**values)


@pytest.mark.parametrize("provider", ["world"])
def test_world_opens_no_provider(provider):
    assert opened(provider) is None


# -- providers ---------------------------------------------------------------------------------------------------------


def test_dis_recovers_a_shift():
    pytest.importorskip("cv2")
    first, second = shifted(3, -2)
    flow = opened("dis")(first, second)
    assert (flow.shape, flow.dtype) == ((1, 2, 72, 96), torch.float32)
    torch.testing.assert_close(
        flow[0, :, 20:-20, 20:-20].median(dim=2)[0].median(dim=1)[0], torch.tensor([3.0, -2.0]), atol=0.2, rtol=0
    )
    expected = DIS()(*(frame[0].permute(1, 2, 0).numpy() for frame in (first, second)))
    np.testing.assert_array_equal(flow[0].numpy(), expected)


def test_dis_without_opencv_gives_install_hint(monkeypatch):
    monkeypatch.setitem(sys.modules, "cv2", None)
    with pytest.raises(ImportError, match=r"dis needs OpenCV: .*pip install '\.\[peers\]'"):
        opened("dis")


@pytest.mark.whole
@pytest.mark.parametrize(("height", "width"), [(45, 61), (128, 136)])
def test_batched_raft_matches_single_pairs(height, width):
    provider = opened("raft_small", weights="random", updates=2)
    first, second = noise(2, height, width), noise(2, height, width, seed=1)
    flow = provider(first, second)
    assert (flow.shape, flow.dtype, flow.requires_grad) == ((2, 2, height, width), torch.float32, False)
    peer = RAFT("small", updates=2)
    for row in range(2):
        expected = peer(*(frames[row].permute(1, 2, 0).numpy() for frames in (first, second)))
        np.testing.assert_allclose(flow[row].numpy(), expected, rtol=1e-3, atol=1e-3)


@pytest.mark.whole
@pytest.mark.parametrize("limit", ["VOLUME_BYTES", "CUDNN_BATCH"])
def test_raft_splits_large_batches(monkeypatch, limit):
    provider = opened("raft_small", weights="random", updates=1)
    first, second = noise(3), noise(3, seed=1)
    whole, sizes = provider(first, second), []
    monkeypatch.setattr(providers_module, limit, 1)
    provider.peer.network.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    torch.testing.assert_close(provider(first, second), whole, rtol=1e-3, atol=1e-3)
    assert sizes == [1, 1, 1]


def test_raft_fingerprint_ignores_weights_path(tmp_path):
    states = {"a.pth": RAFT("small").network.state_dict()}
    states["b.pth"] = {
        name: value * 0.5 if value.is_floating_point() else value for name, value in states["a.pth"].items()
    }
    states["c.pth"] = states["a.pth"]
    for name, state in states.items():
        torch.save(state, tmp_path / name)
    (tmp_path / "moved.pth").write_bytes((tmp_path / "a.pth").read_bytes())
    of = {
        name: opened("raft_small", weights=str(tmp_path / name)).fingerprint()
        for name in ("a.pth", "b.pth", "moved.pth")
    }
    assert of["a.pth"] == of["moved.pth"] != of["b.pth"]
    assert of["a.pth"]["updates"] == 12
    assert not {"device", "weights"} & of["a.pth"].keys()


def test_raft_without_weights_gives_hint(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCH_HOME", str(tmp_path))
    from torchvision.models.optical_flow import Raft_Small_Weights

    monkeypatch.setattr(Raft_Small_Weights.DEFAULT.value, "url", (tmp_path / "raft-00000000.pth").as_uri())
    with pytest.raises(ValueError, match=r"raft_small.*could not be downloaded.*data\.flow\.weights"):
        opened("raft_small")


def test_opening_preserves_torch_random_state():
    torch.manual_seed(5)
    state = torch.random.get_rng_state()
    opened("raft_small", weights="random")
    opened("midway:midway_pico")
    assert torch.equal(torch.random.get_rng_state(), state)


def test_missing_ptlflow_gives_install_hint(monkeypatch):
    monkeypatch.setitem(sys.modules, "ptlflow", None)
    with pytest.raises(ImportError, match=r"^ptlflow:raft_small needs the package ptlflow: pip install .* --no-deps"):
        opened("ptlflow:raft_small")


def test_unknown_ptlflow_model_suggests_names():
    pytest.importorskip("ptlflow")
    with pytest.raises(ValueError, match=r"'raft_smal'.*raft_small"):
        opened("ptlflow:raft_smal", weights="random")


def test_ptlflow_output_has_frame_size():
    pytest.importorskip("ptlflow")
    provider = opened("ptlflow:raft_small", weights="random")
    flow = provider(noise(2, 130, 140), noise(2, 130, 140, seed=1))
    assert (flow.shape, flow.dtype) == ((2, 2, 130, 140), torch.float32)
    assert provider.fingerprint()["kind"] == "ptlflow raft_small"


@pytest.mark.whole
def test_midway_provider_matches_network():
    first, second = noise(2, 70, 90), noise(2, 70, 90, seed=1)
    network = MidwayNetwork.from_pretrained("midway_pico")
    with torch.no_grad():
        expected = network.flow(*(normalise(frames) for frames in (first, second)), updates=2).flow
    flow = opened("midway:midway_pico", updates=2)(first, second)
    torch.testing.assert_close(flow, expected)


@pytest.mark.whole
def test_midway_fingerprint_ignores_location(tmp_path):
    MidwayNetwork.from_pretrained("midway_pico").save_pretrained(tmp_path / "copy")
    first, copy, other = (
        opened(f"midway:{name}", **more).fingerprint()
        for name, more in (("midway_pico", {}), (tmp_path / "copy", {}), ("midway_pico", {"updates": 2}))
    )
    assert first == copy != other
    json.dumps(first)


def test_checkpoint_without_flow_head_raises(tmp_path):
    network = MidwayNetwork.from_pretrained("midway_pico")
    del network.flow_head
    network.config.flow_head = None
    network.save_pretrained(tmp_path / "plain")
    with pytest.raises(MissingHeadError, match="flow head"):
        opened(f"midway:{tmp_path / 'plain'}")


def test_autocast_does_not_change_flow():
    first, second = noise(1, 64, 64), noise(1, 64, 64, seed=1)
    for provider in (opened("raft_small", weights="random", updates=2), opened("midway:midway_pico")):
        expected = provider(first, second)
        with torch.autocast("cpu", dtype=torch.bfloat16):
            assert torch.equal(provider(first, second), expected)


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        (noise().float() / 255, noise(), r"uint8 RGB .*got \(2, 3, 40, 56\) torch\.float32"),
        (noise()[0], noise()[0], r"\(B, 3, H, W\)"),
        (noise()[:0], noise()[:0], r"got \(0, 3, 40, 56\)"),
        (noise(), noise(2, 40, 48), r"got \(2, 3, 40, 56\) on cpu and \(2, 3, 40, 48\)"),
    ],
)
def test_invalid_frames_raise(first, second, message, tmp_path):
    for provider in (
        opened("raft_small", weights="random"),
        FilesFlow(tmp_path),
        CachedFlow(Counting(), tmp_path / "c", 99),
    ):
        with pytest.raises(ValueError, match=message):
            provider(first, second)


def test_non_finite_flow_becomes_unknown():
    flow = torch.zeros(1, 2, 2, 2, dtype=torch.float64)
    flow[0, 0, 0, 0], flow[0, 1, 1, 1] = NAN, float("inf")
    found = only_known(flow)
    assert found.dtype == torch.float32
    assert found[0].isnan().tolist() == [[[True, False], [False, True]]] * 2


# -- files -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "clip").mkdir()
    return tmp_path


@pytest.mark.parametrize("suffix", [".flo", ".png", ".npy", ".npz", ".pfm"])
def test_files_are_found_by_frame_names(folder, suffix):
    flow = np.random.default_rng(0).integers(-640, 640, (4, 5, 2)).astype(np.float32) / 64
    known = np.ones((4, 5), bool)
    if suffix != ".pfm":
        known[1, 2] = False
    write_flow(folder / "clip" / f"00001_00016{suffix}", flow, known)
    write_flow(folder / "clip" / f"00016_00001{suffix}", -flow, known)
    provider = opened("files", path=folder)
    frames = noise(2, 4, 5)
    names = [("clip/00001", "clip/00016"), ("clip/00016.jpg", "clip/00001.jpg")]
    found = provider(frames, frames, names=names)
    expected = torch.from_numpy(np.where(known[..., None], flow, np.float32(NAN))).permute(2, 0, 1)
    torch.testing.assert_close(found, torch.stack([expected, -expected]), rtol=0, atol=0, equal_nan=True)


def test_missing_or_mismatched_files_raise(folder):
    provider, frames = FilesFlow(folder), noise(1, 4, 5)
    with pytest.raises(ValueError, match="none of names"):
        provider(frames, frames)
    with pytest.raises(ValueError, match=r"1 pairs.* 2 "):
        provider(frames, frames, names=[("a", "b")] * 2)
    with pytest.raises(FileNotFoundError, match=r"from clip/1 to clip/2; expected .*clip/1_2\.flo \(or \.pfm"):
        provider(frames, frames, names=[("clip/1", "clip/2")])
    write_flow(folder / "clip/1_2.flo", np.zeros((5, 4, 2)))
    with pytest.raises(FlowFileError, match=r"1_2\.flo is 5×4 pixels .* 4×5"):
        provider(frames, frames, names=[("clip/1", "clip/2")])
    (folder / "clip/1_2.flo").write_bytes(b"PIEH")
    with pytest.raises(FlowFileError, match=r"1_2\.flo"):
        provider(frames, frames, names=[("clip/1", "clip/2")])
    with pytest.raises(FileNotFoundError, match=r"flow folder .* not found"):
        opened("files", path=folder / "none")


def test_estimators_ignore_names():
    first, second, names = noise(1, 64, 64), noise(1, 64, 64, seed=1), [("a", "b")]
    provider = opened("midway:midway_pico")
    assert torch.equal(provider(first, second, names=names), provider(first, second))


# -- cache -------------------------------------------------------------------------------------------------------------


def kept(folder):
    return sorted(folder.glob("*/*.npz"))


def test_cached_flow_equals_computed_flow(tmp_path):
    inner = Counting(unknown=True)
    cached = CachedFlow(inner, tmp_path / "c", 10**6)
    first, second = noise(), noise(seed=1)
    before, after = cached(first, second), CachedFlow(Counting(unknown=True), tmp_path / "c", 10**6)(first, second)
    torch.testing.assert_close(after, before, rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(before, inner(first, second), rtol=2**-11, atol=0, equal_nan=True)
    assert before[:, :, 0, 0].isnan().all()
    assert (before.dtype, before.is_contiguous()) == (torch.float32, True)
    assert (cached.hits, cached.misses, len(kept(tmp_path / "c"))) == (0, 2, 2)


def test_cache_computes_only_missing_pairs(tmp_path):
    cached = CachedFlow(inner := Counting(), tmp_path / "c", 10**6)
    first, second = noise(3), noise(3, seed=1)
    cached(first[1:2], second[1:2])
    flow = cached(first, second, names=[("a", "b"), ("c", "d"), ("e", "f")])
    assert (cached.hits, cached.misses, inner.asked) == (1, 3, 3)
    assert inner.named == [("a", "b"), ("e", "f")]
    torch.testing.assert_close(flow, inner(first, second), rtol=2**-11, atol=0)


def test_cache_key_covers_direction_content_shape(tmp_path):
    cached = CachedFlow(Counting(), tmp_path / "c", 10**6)
    one, other = noise(1), noise(1, seed=1)
    changed = one.clone()
    changed[0, 2, -1, -1] ^= 1
    for pair in (
        (one, other),
        (other, one),
        (changed, other),
        (one, changed),
        (one.reshape(1, 3, 56, 40), other.reshape(1, 3, 56, 40)),
    ):
        cached(*pair)
    assert (cached.hits, cached.misses, cached.damaged) == (0, 5, 0)


def test_cache_key_ignores_memory_layout(tmp_path):
    cached = CachedFlow(Counting(), tmp_path / "c", 10**6)
    first, second = noise(), noise(seed=1)
    cached(first, second)
    cached(first.to(memory_format=torch.channels_last), second.permute(2, 3, 1, 0).contiguous().permute(3, 2, 0, 1))
    assert (cached.hits, cached.misses) == (2, 2)


def test_float16_overflow_becomes_unknown(tmp_path):
    class Far(Counting):
        def __call__(self, first, second, *, names=None):
            flow = super().__call__(first, second)
            flow[:, 0, 3, 4] = 1e6
            return flow

    cached = CachedFlow(Far(), tmp_path / "c", 10**6)
    first, second = noise(1), noise(1, seed=1)
    for _ in range(2):
        flow = cached(first, second)
        assert flow[0, :, 3, 4].isnan().all()
        assert int(flow.isnan().sum()) == 2


@pytest.mark.parametrize("damage", ["empty", "cut", "flipped", "other size", "no archive"])
def test_damaged_cache_files_are_recomputed(tmp_path, damage):
    cached = CachedFlow(Counting(), tmp_path / "c", 10**6)
    first, second = noise(1), noise(1, seed=1)
    expected = cached(first, second)
    (file,) = kept(tmp_path / "c")
    data = bytearray(file.read_bytes())
    if damage == "other size":
        np.savez(file, flow=np.zeros((3, 3, 2), np.float16))
    else:
        flipped = data.copy()
        flipped[len(data) // 2] ^= 1
        file.write_bytes({"empty": b"", "cut": data[:-99], "flipped": flipped, "no archive": b"x" * 99}[damage])
    assert torch.equal(cached(first, second), expected)
    assert (cached.hits, cached.misses, cached.damaged) == (0, 2, 1)
    assert torch.equal(cached(first, second), expected)
    assert cached.hits == 1


def test_cache_of_another_provider_raises(tmp_path):
    CachedFlow(Counting(), tmp_path / "c", 10**6)
    with pytest.raises(ValueError, match=r"provider\.kind was 'counting', now 'dis'; choose another"):
        CachedFlow(Counting("dis"), tmp_path / "c", 10**6)
    (tmp_path / "c" / "provider.json").write_text("{")
    with pytest.raises(ValueError, match=r"provider\.json is damaged"):
        CachedFlow(Counting(), tmp_path / "c", 10**6)


def test_invalid_cache_folder_or_size_raises(tmp_path):
    (tmp_path / "photo.jpg").touch()
    with pytest.raises(ValueError, match=r"photo\.jpg .*no provider\.json, .*; choose another folder"):
        CachedFlow(Counting(), tmp_path, 10**6)
    with pytest.raises(ValueError, match="at least 1 byte, got 0"):
        CachedFlow(Counting(), tmp_path / "c", 0)


def test_cache_evicts_least_recently_used(tmp_path):
    one = CachedFlow(Counting(), tmp_path / "probe", 10**6)
    one(noise(1), noise(1, seed=1))
    size = kept(tmp_path / "probe")[0].stat().st_size
    cached = CachedFlow(Counting(), tmp_path / "c", 4 * size + size // 10)
    first, second = noise(12), noise(12, seed=1)
    for row in range(4):
        cached(first[row : row + 1], second[row : row + 1])
        time.sleep(0.02)
    cached(first[:1], second[:1])  # used again: the second is now the oldest
    for row in range(4, 6):
        cached(first[row : row + 1], second[row : row + 1])
        assert sum(path.stat().st_size for path in kept(tmp_path / "c")) <= 4 * size
    hits = cached.hits
    cached(first[:1], second[:1])
    assert cached.hits == hits + 1
    cached(first[1:2], second[1:2])
    assert cached.hits == hits + 1
    again = CachedFlow(
        Counting(), tmp_path / "c", 2 * size + size // 10
    )  # a smaller limit holds from the first file on
    again(first[6:7], second[6:7])
    assert len(kept(tmp_path / "c")) <= 2


def test_stale_partial_files_are_deleted(tmp_path):
    cached = CachedFlow(Counting(), tmp_path / "c", 10**6)
    (tmp_path / "c" / "ab").mkdir()
    left, busy = (tmp_path / "c" / "ab" / name for name in (".left.partial", ".busy.partial"))
    for file in (left, busy):
        file.touch()
    os.utime(left, (0, 0))
    cached(noise(1), noise(1, seed=1))
    assert (left.exists(), busy.exists()) == (False, True)


def test_unwritable_cache_still_returns_flow(tmp_path, monkeypatch, caplog):
    cached = CachedFlow(Counting(), tmp_path / "c", 10**6)

    def full(file, **arrays):
        file.write(b"PK")
        raise OSError(errno.ENOSPC, "no space left", file.name)

    monkeypatch.setattr(np, "savez", full)
    first, second = noise(1), noise(1, seed=1)
    for _ in range(2):
        torch.testing.assert_close(cached(first, second), Counting()(first, second), rtol=2**-11, atol=0)
    assert not [path for path in (tmp_path / "c").rglob("*") if path.is_file() and path.name != "provider.json"]
    assert caplog.text.count("cannot cache flow") == 1


def _fill(folder: Path, seed: int, limit: int, answers) -> None:
    order = np.random.default_rng(seed).permutation(12)
    cached, first, second = CachedFlow(Counting(), folder, limit), noise(12), noise(12, seed=1)
    for rows in np.concatenate([order, order]).reshape(-1, 3):
        flow = cached(first[rows], second[rows])
        if not torch.allclose(flow, Counting()(first[rows], second[rows]), rtol=2**-10, atol=0):
            answers.put("other flow")
    answers.put((cached.hits, cached.misses, cached.damaged))


@pytest.mark.whole
@pytest.mark.parametrize("share", [1.0, 0.4])
def test_processes_share_a_cache(tmp_path, share):
    processes = multiprocessing.get_context("fork")
    answers = processes.Queue()
    size = 12 * 2 * 2 * 40 * 56 + 12 * 600
    working = [
        processes.Process(target=_fill, args=(tmp_path / "c", seed, int(share * size), answers)) for seed in range(4)
    ]
    for process in working:
        process.start()
    found = [answers.get(timeout=60) for _ in working]
    for process in working:
        process.join(60)
    assert [process.exitcode for process in working] == [0] * 4
    assert all(hits + misses == 24 and damaged == 0 for hits, misses, damaged in found)
    assert not list((tmp_path / "c").rglob("*.partial*"))
    if share == 1.0:
        assert len(kept(tmp_path / "c")) == 12
    assert all(read_flow(path).valid.all() for path in kept(tmp_path / "c"))


@pytest.mark.whole
def test_settings_enable_the_cache(tmp_path):
    provider = opened("midway:midway_pico", cache=tmp_path / "c", cache_gib=0.5)
    first, second = noise(1, 64, 64), noise(1, 64, 64, seed=1)
    assert torch.equal(provider(first, second), provider(first, second))
    assert (provider.hits, provider.misses, provider.limit_bytes) == (1, 1, 2**29)
    assert provider.fingerprint() != provider.provider.fingerprint()
    with pytest.raises(ValueError, match=r"updates.*None, now 2"):
        opened("midway:midway_pico", updates=2, cache=tmp_path / "c")


# -- masks -------------------------------------------------------------------------------------------------------------


def test_integer_warp_is_exact():
    maps = torch.arange(2 * 6 * 8, dtype=torch.float32).view(1, 2, 6, 8)
    fetched = warp(maps, constant(2, -1))
    torch.testing.assert_close(fetched[..., 1:, :-2], maps[..., :-1, 2:], rtol=0, atol=1e-4)
    torch.testing.assert_close(fetched[..., 0, :], torch.zeros(1, 2, 8), rtol=0, atol=1e-4)
    torch.testing.assert_close(fetched[..., -2:], torch.zeros(1, 2, 6, 2), rtol=0, atol=1e-4)


def test_in_frame_includes_the_edge():
    seen = in_frame(constant(2.5, 0))[0]
    assert seen[0].tolist() == [True] * 6 + [False] * 2  # 5 + 2.5 = 7.5, the right edge of the last pixel
    assert in_frame(constant(0, -1))[0, :, 0].tolist() == [False] + [True] * 5
    assert not in_frame(constant(NAN, 0)).any()
    assert in_frame(constant(0, 0)).all()


def test_consistent_flow_has_zero_error():
    assert float(forward_backward_error(constant(2, -1), constant(-2, 1)).max()) < 1e-5
    np.testing.assert_allclose(forward_backward_error(constant(2, -1), constant(-2, 1 + 3)).numpy(), 3, rtol=1e-5)
    occluded = forward_backward_occluded(constant(2, -1), constant(-2, 1))[0]
    expected = torch.ones(6, 8, dtype=torch.bool)
    expected[1:, :-2] = False
    assert torch.equal(occluded, expected)


def test_backward_flow_is_sampled_at_target():
    flow, backward = constant(2, 1), constant(-2, -1)
    backward[0, 0, 4, 5] += 5.0
    error = forward_backward_error(flow, backward)[0]
    assert torch.equal(
        error > 1, torch.zeros(6, 8).index_put((torch.tensor(3), torch.tensor(3)), torch.tensor(1.0)) > 0
    )
    assert float(error[3, 3]) == pytest.approx(5, abs=1e-4)


def test_flowe_threshold_is_a_distance():
    inside, outside = (forward_backward_occluded(constant(0, 0), constant(0, length)) for length in (3.53, 3.55))
    assert not inside.any()
    assert outside.all()
    assert forward_backward_occluded(constant(0, 0), constant(0, 1.5), pixels=1).all()


def test_ddflow_threshold_grows_with_flow():
    # |f + b|^2 = 25 is held against 0.1 (400 + 225) + 0.5 = 63 and 0.01 (400 + 225) + 0.5 = 6.75.
    flow, backward = constant(20, 0, 4, 60), constant(-15, 0, 4, 60)
    assert not ddflow_occluded(flow, backward)[0, :, :40].any()
    assert ddflow_occluded(flow, backward)[0, :, 40:].all()
    assert ddflow_occluded(flow, backward, slope=0.01).all()
    assert ddflow_occluded(constant(0, 0), constant(0, 1)).all()  # 1 > 0.1 + 0.5
    assert not ddflow_occluded(constant(0, 0), constant(0, 1), offset=1.0).any()


@pytest.mark.parametrize("test", [forward_backward_occluded, ddflow_occluded])
def test_unknown_flow_only_invalidates_dependent_pixels(test):
    flow, backward = constant(1, 0), constant(-1, 0)
    flow[0, :, 2, 2] = NAN
    backward[0, 0, 4, 5] = NAN
    hidden = test(flow, backward)[0]
    expected = torch.zeros(6, 8, dtype=torch.bool)
    expected[:, -1] = expected[2, 2] = expected[4, 4] = True
    assert torch.equal(hidden, expected)


def test_unknown_pixel_has_nan_error():
    flow = constant(0, 0)
    flow[0, 1, 2, 2] = NAN
    wanted = torch.zeros(6, 8, dtype=torch.bool)
    wanted[2, 2] = True
    assert torch.equal(forward_backward_error(flow, constant(0, 0))[0].isnan(), wanted)
    assert torch.equal(forward_backward_occluded(flow, constant(0, 0))[0], wanted)
    assert torch.equal(ddflow_occluded(flow, constant(0, 0))[0], wanted)


def test_covered_pixels_are_occluded():
    flow, backward = constant(0, 0, 4, 12), constant(0, 0, 4, 12)
    flow[0, 0, :, 2:5], backward[0, 0, :, 6:9] = 4.0, -4.0  # a square moves from columns 2-4 to 6-8
    for test in (forward_backward_occluded, ddflow_occluded):
        assert test(flow, backward)[0, 0].tolist() == [column in (6, 7, 8) for column in range(12)]


def test_settings_select_the_occlusion_test():
    flow, backward = constant(0, 0), constant(0, 1)
    valid = {
        name: bool(valid_pixels(flow, backward, FlowProviderSettings(occlusion=kind, **numbers)).all())
        for name, kind, numbers in (
            ("none", "none", {}),
            ("flowe", "forward_backward", {}),
            ("strict", "forward_backward", {"occlusion_pixels": 0.9}),
            ("ddflow", "ddflow", {}),
            ("lenient", "ddflow", {"occlusion_offset": 1.0}),
        )
    }
    assert valid == {"none": True, "flowe": True, "strict": False, "ddflow": False, "lenient": True}
    assert valid_pixels(flow, None, FlowProviderSettings()).all()


# -- crop --------------------------------------------------------------------------------------------------------------


def test_crop_without_resize_is_exact():
    flow = torch.randn(2, 9, 11)
    moved, valid = crop_flow(flow, torch.ones(9, 11, dtype=torch.bool), (2, 3, 5, 6), (5, 6))
    assert torch.equal(moved, flow[:, 2:7, 3:9])
    x = torch.arange(6) + moved[0]
    y = torch.arange(5)[:, None] + moved[1]
    assert torch.equal(valid, (x >= -0.5) & (x <= 5.5) & (y >= -0.5) & (y <= 4.5))


@pytest.mark.parametrize("size", [(8, 4), (16, 32), (24, 12)])
def test_cropped_flow_is_in_view_pixels(size):
    flow = constant(2, -4, 20, 20)[0]
    moved, valid = crop_flow(flow, torch.ones(20, 20, dtype=torch.bool), (2, 3, 16, 8), size)
    down, across = size[0] / 16, size[1] / 8
    torch.testing.assert_close(moved, constant(2 * across, -4 * down, *size)[0])
    assert torch.equal(valid, in_frame(moved[None])[0])


def test_targets_outside_the_crop_are_invalid():
    _, valid = crop_flow(constant(3, 0, 10, 20)[0], torch.ones(10, 20, dtype=torch.bool), (1, 2, 8, 8), (8, 8))
    assert valid.tolist() == [[True] * 5 + [False] * 3] * 8


def test_crop_preserves_affine_motion():
    """An affine motion: the view's flow at the centre of a view pixel is that of the frame there, in view pixels."""
    y, x = torch.meshgrid(torch.arange(40.0), torch.arange(50.0), indexing="ij")
    flow = torch.stack([0.1 * x - 0.05 * y + 1, 0.02 * x + 0.1 * y - 2])
    box, size = (4, 6, 30, 24), (45, 12)
    moved, _ = crop_flow(flow, torch.ones(40, 50, dtype=torch.bool), box, size)
    rows, columns = (torch.arange(size[0]) + 0.5) * 30 / 45 - 0.5 + 4, (torch.arange(size[1]) + 0.5) * 2 - 0.5 + 6
    expected_x = (0.1 * columns - 0.05 * rows[:, None] + 1) * 0.5
    expected_y = (0.02 * columns + 0.1 * rows[:, None] - 2) * 1.5
    torch.testing.assert_close(moved[:, 1:-1], torch.stack([expected_x, expected_y])[:, 1:-1], rtol=1e-4, atol=1e-4)


def test_resized_pixel_needs_all_sources_valid():
    valid = torch.ones(8, 8, dtype=torch.bool)
    valid[2, 2] = False
    flow = constant(0, 0, 8, 8)[0]
    flow[0, 5, 5] = NAN
    moved, seen = crop_flow(flow, valid, (0, 0, 8, 8), (4, 4))
    expected = torch.ones(4, 4, dtype=torch.bool)
    expected[1, 1] = expected[2, 2] = False
    assert torch.equal(seen, expected)
    assert moved.isfinite().all()
    _, same = crop_flow(flow, valid, (0, 0, 8, 8), (8, 8))
    assert int((~same).sum()) == 2


@pytest.mark.parametrize("box", [(-1, 0, 4, 4), (0, 5, 4, 4), (0, 0, 0, 4), (5, 0, 4, 4)])
def test_box_outside_the_frame_raises(box):
    with pytest.raises(ValueError, match="is outside the flow"):
        crop_flow(constant(0, 0, 8, 8)[0], torch.ones(8, 8, dtype=torch.bool), box, (4, 4))
