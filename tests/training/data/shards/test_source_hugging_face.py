"""Hugging Face video datasets, stored as Parquet files, tar shards or folders of videos."""

import io
import os
import subprocess
import sys
import time
from functools import partial

import numpy as np
import pytest
from hub_server import running_hub
from huggingface_hub import HfFileSystem
from locations import MODULES, ROOT
from shard_server import write_shards
from video_clips import number_of, write_clip

from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shards import remote
from midway_hub.training.data.sources import build_source

pa = pytest.importorskip("pyarrow")
pytest.importorskip("datasets")


@pytest.fixture(scope="module")
def clips(tmp_path_factory):
    """Three videos whose frames spell which they are."""
    folder = tmp_path_factory.mktemp("clips")
    return [write_clip(folder / f"{number}.mp4", 12, first=100 * number).read_bytes() for number in range(3)]


@pytest.fixture
def opened(tmp_path):
    def open_it(path, **options):
        settings = {"gap": {"frames": [2, 4]}, "cache": tmp_path / "cache", "max_rejected": 0, **options}
        return build_source(DataSettings(source="huggingface", path=str(path), **settings))

    return open_it


def write_parquet(path, columns, metadata=None):
    from pyarrow.parquet import write_table

    path.parent.mkdir(parents=True, exist_ok=True)
    write_table(pa.table(columns).replace_schema_metadata(metadata), path, row_group_size=2)


def hundreds(source):
    return [number_of(source.clips(item, 1, np.random.default_rng(0))[0].first) // 100 for item in range(len(source))]


def test_parquet_videos_allow_random_access(clips, tmp_path, opened):
    rows = [{"bytes": clip, "path": "x.mp4"} for clip in clips]
    write_parquet(tmp_path / "set" / "data" / "train-00000-of-00002.parquet", {"label": [1, 2], "video": rows[:2]})
    write_parquet(tmp_path / "set" / "data" / "train-00001-of-00002.parquet", {"label": [3], "video": rows[2:]})
    write_parquet(tmp_path / "set" / "data" / "test-00000-of-00001.parquet", {"label": [3, 1], "video": rows[1:]})
    source = opened(tmp_path / "set")
    assert hundreds(source) == [0, 1, 2]
    assert source.fingerprint()["shards"] == 2
    assert hundreds(opened(tmp_path / "set", split="test", column="video")) == [1, 2]


def test_video_feature_selects_the_column(clips, tmp_path, opened):
    said = {"huggingface": '{"info": {"features": {"clip": {"_type": "Video"}, "sound": {"_type": "Audio"}}}}'}
    write_parquet(tmp_path / "set" / "train.parquet", {"sound": [b"-"] * 3, "clip": [*clips[:2], None]}, said)
    source = opened(tmp_path / "set")
    with pytest.raises(SampleError, match=r"train.parquet/000000002.mp4: is empty"):
        source.clips(2, 1, np.random.default_rng(0))
    assert number_of(source.clips(1, 1, np.random.default_rng(0))[0].first) // 100 == 1


def test_video_and_shard_folders_are_datasets(clips, tmp_path, opened):
    for split, numbers in {"train": (0, 2), "validation": (1,)}.items():
        (tmp_path / "videos" / split).mkdir(parents=True)
        for number in numbers:
            (tmp_path / "videos" / split / f"{number}.mp4").write_bytes(clips[number])
    assert hundreds(opened(tmp_path / "videos")) == [0, 2]
    assert hundreds(opened(tmp_path / "videos", split="validation")) == [1]
    write_shards(tmp_path / "shards", 2, 2)
    assert hundreds(opened(tmp_path / "shards")) == [0, 1, 2, 3]


def test_missing_dataset_parts_raise(clips, tmp_path, opened):
    write_parquet(tmp_path / "set" / "train.parquet", {"text": ["a"], "video": clips[:1]})
    write_parquet(tmp_path / "texts" / "train.parquet", {"text": ["a"]})
    with pytest.raises(ValueError, match=r"column 'clip'.*data.column.*text \(string\), video"):
        opened(tmp_path / "set", column="clip")
    with pytest.raises(ValueError, match=r"^shard \S+/train.parquet.*no video column.*data.column.*text"):
        opened(tmp_path / "texts")
    with pytest.raises(ValueError, match=r"no split 'test'.*data.split.*train"):
        opened(tmp_path / "set", split="test")
    (tmp_path / "csv").mkdir()
    (tmp_path / "csv" / "train.csv").write_text("a,b\n1,2\n")
    with pytest.raises(ValueError, match=r"no videos.*split train.*.parquet .tar.*\['.csv'\]"):
        opened(tmp_path / "csv")
    with pytest.raises(FileNotFoundError, match=r"nowhere/at/all not found.*org/name"):
        opened(tmp_path / "nowhere" / "at" / "all")


def test_missing_datasets_package_is_named(tmp_path, monkeypatch, opened):
    monkeypatch.setitem(sys.modules, "datasets", None)
    with pytest.raises(ModuleNotFoundError) as told:
        opened(tmp_path)
    assert told.value.name == "datasets"  # of which commands make a sentence: test_extras.py


READ_FROM_HUB = """
import sys
import numpy as np
from video_clips import number_of
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources import build_source

settings = DataSettings(source="huggingface", path="org/clips", gap={"frames": [2, 4]}, cache=sys.argv[1])
source = build_source(settings)
(shard,) = source.shards
print(shard.facts.digest.partition(":")[0], shard.address.partition("@")[0])
print([number_of(source.clips(item, 1, np.random.default_rng(0))[0].first) // 100 for item in range(len(source))])
"""


@pytest.mark.slow
def test_hub_dataset_is_read_by_name(clips, tmp_path):
    write_parquet(tmp_path / "a.parquet", {"video": [{"bytes": clip, "path": "x.mp4"} for clip in clips]})
    with running_hub() as hub:
        files = {"README.md": b"# Clips\n", "data/train-00000-of-00001.parquet": (tmp_path / "a.parquet").read_bytes()}
        hub.put("org/clips", files)
        where = {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "hf"), "HF_HUB_DISABLE_XET": "1"}
        paths = os.pathsep.join([str(ROOT), MODULES])
        ran = subprocess.run(
            [sys.executable, "-c", READ_FROM_HUB, str(tmp_path / "cache")],
            env={**os.environ, **where, "PYTHONPATH": paths},
            capture_output=True,
            text=True,
            check=False,
        )
    assert ran.stdout.splitlines() == ["sha256 hf://datasets/org/clips", "[0, 1, 2]"], ran.stderr


def test_busy_hub_does_not_stall_a_download(monkeypatch):
    content = bytes(range(256))
    facts = remote.Facts(size=len(content))
    with running_hub() as hub:
        hub.put("org/clips", {"a.tar": content})
        file_system = HfFileSystem(endpoint=hub.url, token=False, skip_instance_cache=True)
        monkeypatch.setattr(remote, "_file_system", lambda address: (file_system, "datasets/org/clips/a.tar"))
        download = partial(remote.download, "hf://datasets/org/clips/a.tar", facts=facts, retries=1, reserve=int)
        file = io.BytesIO()
        download(file)
        assert file.getvalue() == content

        hub.faults.status["org/clips"] = (429, {"Retry-After": "86400"})
        monkeypatch.setattr(time, "sleep", lambda seconds: seconds and pytest.fail(f"waited for {seconds} seconds"))
        with pytest.raises(remote.ShardError, match="86400"):
            download(io.BytesIO())
