"""The inputs of `features` and `motion`: what is read as a clip, and what would give a wrong dataset."""

import logging
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from midway_hub._utils.messages import some_of
from midway_hub.hub.cache import read_note
from midway_hub.jobs.lerobot import INFO
from midway_hub.media.clip import Reading
from midway_hub.media.download_cache import is_download
from midway_hub.media.inputs import warn_of_unused_options
from midway_hub.media.lists.reading import is_clip_list
from midway_hub.media.sources import FILES, MOTION, Accepted, Inputs, Source, Sources, as_paths, find_clips
from midway_hub.media.splits import splits_of_folders

logger = logging.getLogger("midway_hub")


def accepted_inputs(reading: Reading, *, motion: bool) -> tuple[Accepted, ...]:
    """Return what `features` takes. Photos are numbered too, so images are frames only if an option concerns time."""
    if motion:
        return MOTION
    return (*FILES, "part", "missing", "frames" if reading.concerns_time else "listed frames")


def find_inputs(inputs: Inputs, reading: Reading, *, motion: bool) -> Sources:
    """Find the sources of a folder of features or latents.

    Raises:
        ValueError: The inputs lie in different splits, or their videos join several episodes; and as `find_clips`.
    """
    sources = find_clips(inputs, accepted_inputs(reading, motion=motion))
    _refuse_episodes(sources.items)
    if sources.items[0].kind != "pair":
        _check_merged_folders(as_paths(inputs), sources.items)

    warn_of_unused_options(sources.items, reading)
    if not motion and (folders := {source.paths[0] for source in sources.items if source.paths[0].is_dir()}):
        logger.warning("folders of frames that are read as clips: %d, such as %s", len(folders), min(folders))
    return sources


def _check_merged_folders(inputs: Sequence[Path], sources: Sequence[Source]) -> None:
    """Refuse inputs from the folders of different splits, and warn of other folders, whose names no output keeps."""
    clips = {source.paths[0] for source in sources}
    given = [path for path in inputs if not (is_clip_list(path) or is_download(path))]
    folders = [*dict.fromkeys(path.parent if path in clips else path for path in given)]
    places = {Path(os.path.abspath(folder)) for folder in folders}  # noqa: PTH100  # a link keeps its name
    if len(places) < 2:
        return

    names = some_of([*map(str, folders)])
    if len(splits := set(splits_of_folders([*places])) - {""}) > 1:
        raise ValueError(
            f"the outputs of {names} would lose the names of these folders, which merges the splits "
            f"{' and '.join(sorted(splits))}; pass their parent folder, or give each split its own output folder"
        )
    logger.warning("the outputs do not keep the names of the folders %s; to keep them, pass their parent folder", names)


def _refuse_episodes(sources: Sequence[Source]) -> None:
    """Refuse the whole videos of a LeRobot dataset of v3, each of which joins many episodes."""
    by_folder = {source.paths[0].parent: source for source in sources if source.kind == "video" and not source.seconds}
    roots = {
        above.parent: source
        for folder, source in by_folder.items()
        for above in folder.resolve().parents
        if above.name == "videos"
    }
    for root, source in roots.items():
        if str(read_note(root / INFO).get("codebase_version")).startswith("v3."):
            raise ValueError(
                f"{source} joins several episodes of a LeRobot dataset, so pairs and windows of frames would cross "
                f"from one into the next; run `midway-hub features {shlex.quote(str(root))} --format lerobot`, "
                "or pass a table with the time_start and time_end of each episode"
            )
