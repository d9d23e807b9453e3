"""Shorter windows, and batches of items that differ in length."""

import random
from collections import Counter

import pytest
import torch
from extraction import make_video
from torch.utils.data import DataLoader, default_collate

import midway_hub as mh
from midway_hub.inference.core.array_files import read_arrays
from midway_hub.jobs.features import extract_features, extract_motion

SMALL = {"processor": mh.MidwayImageProcessor(fit="resize", size=(16, 32))}


@pytest.fixture(scope="module")
def folders(net, tmp_path_factory):
    root = tmp_path_factory.mktemp("batches")
    for seed, length in enumerate([12, 7, 2, 1]):
        make_video(root / f"videos/{length}.mp4", length, (16, 32), seed)
    (root / "videos/parts.csv").write_text("path,time_start,time_end\n12.mp4,0,0.5\n12.mp4,0.3,1.1\n7.mp4,0.2,0.6\n")
    for name, inputs in {"whole": root / "videos", "parts": root / "videos/parts.csv"}.items():
        extract_features(net, inputs, root / f"features {name}", motion=True, **SMALL)
        extract_motion(net, inputs, root / f"motion {name}", **SMALL)
    return root


def as_bytes(rows):
    return Counter(torch.as_tensor(row).numpy().tobytes() for row in rows)


def assert_batches_cover_the_files(folder, length, **loading):
    data = mh.FeatureDataset(folder, length, stride=length or 1, drop_last=False)
    key = "frame_indices" if "cls" in data.keys else "pairs"
    frames, latents = Counter(), Counter()
    for batch in DataLoader(data, shuffle=True, collate_fn=data.collate, **loading):
        mask = batch["mask"]
        latent_mask = mask[:, 1:] if "cls" in batch else mask
        assert torch.equal(mask, mask.sort(descending=True).values)
        assert (batch[key][~mask] == -1).all()
        assert not batch["latents"][~latent_mask].any()
        assert not batch["timestamps"][~mask].any()
        assert not any(torch.is_tensor(value) and value.dtype == torch.float64 for value in batch.values())
        frames += as_bytes(batch.get("last", batch[key])[mask])
        latents += as_bytes(batch["latents"][latent_mask])

    expected_frames, expected_latents = Counter(), Counter()
    for file in folder.glob("*.safetensors"):
        arrays = read_arrays(file, lambda name: True)
        between = range(length - 1, 100, length) if length and "cls" in arrays else ()
        expected_frames += as_bytes(arrays.get("last", arrays[key]))
        expected_latents += as_bytes(row for index, row in enumerate(arrays["latents_level_0"]) if index not in between)
    assert frames == expected_frames
    assert latents == expected_latents


@pytest.mark.parametrize("seed", range(32))
def test_batches_have_every_frame_once(folders, seed):
    draw = random.Random(seed)
    torch.manual_seed(seed)
    folder = folders / f"{('features', 'motion')[seed % 2]} {('whole', 'parts')[seed // 2 % 2]}"
    assert_batches_cover_the_files(folder, draw.choice([None, 1, 2, 3, 4, 6, 7, 20]), batch_size=draw.randint(1, 5))


@pytest.mark.whole
def test_spawned_workers_collate(folders):
    loading = {"batch_size": 3, "num_workers": 1, "multiprocessing_context": "spawn"}
    assert_batches_cover_the_files(folders / "features parts", 3, **loading)


@pytest.mark.parametrize(
    ("length", "stride", "windows"),
    [(4, 3, [(0, 4), (3, 4)]), (4, 2, [(0, 4), (2, 4), (4, 3)]), (2, 6, [(0, 2), (6, 1)]), (2, 7, [(0, 2)])],
)
def test_shorter_window_starts_at_the_next_stride(folders, length, stride, windows):
    data = mh.FeatureDataset(folders / "features whole", length, stride=stride, sources=["7.mp4"], drop_last=False)
    assert [(item["frame_indices"][0], len(item["cls"])) for item in data] == windows
    assert len(data.sources) == len(windows)


def test_added_tensors_are_padded(folders):
    data = mh.FeatureDataset(folders / "features whole", sources=["1.mp4", "2.mp4"])
    batch = data.collate([item | {"target": torch.ones(len(item["cls"])), "weight": 2} for item in data])
    assert batch["target"].tolist() == [[1, 0], [1, 1]]
    assert batch["weight"].tolist() == [2, 2]
    assert batch["source"] == ["1.mp4", "2.mp4"]
    assert torch.equal(batch["grid"], default_collate([item["grid"] for item in data]))
    assert data[0]["timestamps"].dtype == torch.float64


def test_own_mask_is_not_replaced():
    with pytest.raises(ValueError, match="'mask'"):
        mh.FeatureDataset.collate([{"timestamps": torch.zeros(2), "mask": torch.ones(2, 8, 8)}])


def test_items_without_times_name_the_trainers_option():
    with pytest.raises(ValueError, match="remove_unused_columns"):
        mh.FeatureDataset.collate([{"cls": torch.zeros(2, 3)}])
