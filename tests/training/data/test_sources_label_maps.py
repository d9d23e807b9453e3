"""Label maps beside the frames of a dataset."""

import numpy as np
import pytest
from PIL import Image

from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.sources.frames import find_frame_folders
from midway_hub.training.data.sources.recordings import Recordings
from midway_hub.training.migrations import as_begun, upgrade_run
from midway_hub.training.runs.pretraining_config import load_config, parse_config


def write(root, form, mode=None):
    """Write three frames of noise, or with a `mode` three masks of a moving square."""
    for number in range(3):
        path = root / form.format(number)
        path.parent.mkdir(parents=True, exist_ok=True)
        mask = np.zeros((32, 48), np.uint8)
        mask[8:16, 8 * number : 8 * number + 8] = 255
        noise = np.random.default_rng(number).integers(256, size=(32, 48, 3), dtype=np.uint8)
        (Image.fromarray(mask).convert(mode) if mode else Image.fromarray(noise)).save(path)


@pytest.mark.parametrize(
    ("frames", "masks", "mode", "named"),
    [
        ("JPEGImages/480p/bear/{}.jpg", "Annotations/480p/bear/{}.png", "P", "Annotations"),
        ("walk/input/{}.png", "walk/groundtruth/{}.bmp", "1", "groundtruth"),
        ("train/{}.png", "trainannot/{}.png", "RGB", "trainannot"),
        ("walk/{}.png", "walk/{}_mask.png", "L", "_mask"),
    ],
)
def test_label_maps_are_left_out(tmp_path, caplog, frames, masks, mode, named):
    write(tmp_path, frames)
    write(tmp_path, masks, mode)
    data = DataSettings(source="frames", path=tmp_path)
    assert list(Recordings(data).paths.values()) == [str(tmp_path / frames.format(0))]
    assert len(build_source(data)) == 1
    assert named in caplog.text

    data = data.model_copy(update={"skip_label_maps": False})
    assert len(build_source(data)) == len(Recordings(data).paths) == 2


@pytest.mark.parametrize(
    ("videos", "is_named"),
    [
        ({"street": None, "masks": None}, False),
        ({"pong": "RGB", "tetris": "RGB"}, False),
        ({"street": None, "objects": "L"}, True),
        ({"masks": "L"}, True),
    ],
    ids=["people in masks", "only cartoons", "no telling name", "only masks"],
)
def test_doubtful_videos_are_kept(tmp_path, caplog, videos, is_named):
    for name, mode in videos.items():
        write(tmp_path, name + "/{}.png", mode)
    assert len(find_frame_folders(tmp_path)) == len(videos)
    assert (list(videos)[-1] in caplog.text) == is_named


@pytest.mark.parametrize(
    ("overrides", "skips"),
    [(["data.source=frames"], False), (["replay={source: frames, path: old, share: 0.25}"], False), ([], True)],
)
def test_earlier_run_keeps_its_frames(overrides, skips):
    config = load_config("nano", ["data.path=videos", *overrides])
    stored = config.to_dict()
    del stored["data"]["skip_label_maps"]
    assert config.data.skip_label_maps
    assert as_begun(config, parse_config(upgrade_run(stored)), ()).data.skip_label_maps == skips
    assert parse_config(stored).data.skip_label_maps  # a new run has today's defaults
