"""The package on other machines: without a network, with a read-only cache, and in worker processes."""

import os

import numpy as np
import pytest
import torch
from authors_checkpoint import build_authors_checkpoint
from processes import run_python
from task_values import frames

import midway_hub as mh
from midway_hub.hub.errors import WeightsError
from midway_hub.models.storage.identity import network_identity
from midway_hub.registry import DEFAULT_CHECKPOINT, get_entry


@pytest.mark.whole
def test_folder_with_its_encoder_loads_offline(tmp_path):
    offline = {"cache_dir": tmp_path / "empty", "local_files_only": True}
    net = mh.MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT)
    net.save_pretrained(tmp_path / "net")
    with pytest.raises(WeightsError, match="include_encoder=True"):
        mh.MidwayNetwork.from_pretrained(tmp_path / "net", **offline)

    net.save_pretrained(tmp_path / "net", include_encoder=True)
    loaded = mh.MidwayNetwork.from_pretrained(tmp_path / "net", **offline)
    torch.testing.assert_close(loaded.state_dict(), net.state_dict(), rtol=0, atol=0)
    assert network_identity(loaded) == network_identity(net)
    assert "facebook/dinov2-small" in (tmp_path / "net/credits.json").read_text(encoding="utf-8")
    net.attach_head(tmp_path / "net")  # its heads still fit the original
    np.testing.assert_allclose(*(mh.motion(frames(196, 198), model=each, size=56) for each in (net, loaded)), atol=1e-4)


@pytest.mark.parametrize("umask", [0o022, 0o077])
def test_saved_files_follow_the_umask(umask, tmp_path):
    before = os.umask(umask)
    try:
        net = mh.MidwayNetwork.from_pretrained("midway_pico_flow_v3", cache_dir=tmp_path / "cache")
        net.save_pretrained(tmp_path / "net")
        net.save_head("flow", tmp_path / "head")
    finally:
        os.umask(before)
    files = [path for path in tmp_path.rglob("*") if path.is_file() and not path.is_symlink()]
    assert {path.stat().st_mode & 0o777 for path in files} == {0o666 & ~umask}


def test_encoder_that_cannot_be_included_is_named(tmp_path):
    with pytest.raises(ValueError, match="timm:test_vit"):
        mh.MidwayNetwork.from_pretrained("timm:test_vit@untrained").save_pretrained(tmp_path, include_encoder=True)
    assert not list(tmp_path.iterdir())


@pytest.mark.whole
def test_unwritable_cache_downloads_and_converts(hub, tmp_path, monkeypatch):
    entry = get_entry("midway_vits")
    build_authors_checkpoint(tmp_path / "file.pth", embed_dim=48, motion_dim=24, dynamics_depth=2)
    commit = hub.put(entry.repo_id, {entry.filename: (tmp_path / "file.pth").read_bytes()})
    (tmp_path / "locked").touch()  # no folder can be made in a file, even by root
    code = "import midway_hub as mh; print(mh.MidwayNetwork.from_pretrained('midway_vits').load_report.commit)"
    caches = {name: str(tmp_path / "locked" / name) for name in ("HF_HUB_CACHE", "HF_ASSETS_CACHE")}
    environment = {**caches, "HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "locked")}
    environment["HF_TOKEN_PATH"] = str(tmp_path / "locked/token")
    monkeypatch.delenv("HF_HUB_DISABLE_IMPLICIT_TOKEN", raising=False)
    ran = run_python("-c", code, env=environment, bare=True)
    assert ran.stdout.strip() == commit, ran.stderr
    assert ran.stderr.count(caches["HF_HUB_CACHE"]) == 1


WORKERS = """
import multiprocessing, sys
import numpy as np, torch
import midway_hub as mh

def job(_):
    options = {"start": 196, "end": 198, "size": 64}
    tiny = {"model": "midway_pico", **options}
    clip = mh.sample_clip()
    return mh.flow(clip, **options).flow, mh.embed(clip, **tiny), mh.track(clip, **tiny).tracks

if __name__ == "__main__":
    torch.set_num_threads(2)
    expected = job(0)
    context = multiprocessing.get_context(sys.argv[1])
    with context.Pool(1) as pool:
        results = [pool.apply_async(job, [0]).get(200)]
    results += torch.utils.data.DataLoader(
        [0], num_workers=1, collate_fn=job, multiprocessing_context=context, timeout=200
    )
    assert torch.get_num_threads() == 2
    print([all(np.abs(a - b).mean() < 0.01 for a, b in zip(result, expected)) for result in results])
"""


@pytest.mark.whole
@pytest.mark.parametrize("method", ["fork", pytest.param("spawn", marks=pytest.mark.slow)])
def test_tasks_run_in_workers_after_a_call(method, tmp_path):
    (tmp_path / "workers.py").write_text(WORKERS)
    ran = run_python(tmp_path / "workers.py", method)
    assert ran.stdout.strip() == "[True, True]", ran.stderr
