"""The footage of a pretraining run, opened again for the scores that need no labelled dataset."""

from typing import NamedTuple

from midway_hub._utils.files.json import read_json
from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.sources.videos import VideoSource
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.report.record import RunRecord
from midway_hub.training.runs.cached_videos import DECODED, FOOTAGE, open_cache, read_footage
from midway_hub.training.runs.pretraining import HELD_OUT_FRAMES
from midway_hub.training.runs.run import VIDEO_INDEX


class RunFootage(NamedTuple):
    """Sources of pairs of frames, at the run's own gap."""

    training: ClipSource
    held_out: ClipSource | None  # None if the run held nothing out, or if those frames cannot be told apart


def data_settings(record: RunRecord) -> DataSettings:
    """Return a run's `data` section, which does not need the plugin of its method."""
    return validate(DataSettings, record.config.get("data", {}))


def open_footage(record: RunRecord) -> RunFootage:
    """Open a run's cached frames if some of them are held out, or else its data.

    Raises:
        OSError: The data are no longer where the run found them.
        ValueError: They are unusable, or have no pixels.
    """
    data = data_settings(record)
    run_dir = record.directory
    if data.source == "features":
        raise ValueError("it trained on cached features")

    first_held_out = {}
    if (run_dir / FOOTAGE).is_file():
        footage = read_footage(run_dir)
        first_held_out = {name: min(frames) for name, frames in footage.held_out.items()}
        training, held_out = open_cache(run_dir / DECODED, footage, data.gap)
        if len(held_out):
            return RunFootage(training, held_out)
    elif (run_dir / HELD_OUT_FRAMES).is_file():
        first_held_out = read_json(run_dir / HELD_OUT_FRAMES)

    index_cache = run_dir / VIDEO_INDEX
    source = build_source(data, index_cache=index_cache if index_cache.is_dir() else None)
    if first_held_out and isinstance(source, VideoSource):
        return RunFootage(*source.split(first_held_out))
    return RunFootage(source, None)
