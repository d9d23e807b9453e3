"""Output files and folders: checks before any work, pictures, and records of what a folder was made from."""

import hashlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from PIL import Image

from midway_hub.media.files import changes, need_folder, read_json, some_of, whole_file, write_json
from midway_hub.media.finding import entries
from midway_hub.media.video import VideoError

logger = logging.getLogger("midway_hub")

PICTURE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp")
SAMPLES = 6  # frames of a video that are looked at before it is written, to find one scale or one legend for all of it
LOOK = "look"  # the part of a request that concerns pictures alone: a run that draws none has no such part
ADVICE = "choose another output folder, or remake everything with overwrite=True (--overwrite)"

Progress = Callable[[str, int, int], None]
"""Called with what is being done, how much of it is done, and how much there is."""


class OutputExistsError(FileExistsError):
    """An output is there already and was made from something else, or differently."""


def no_progress(what: str, done: int, total: int) -> None:
    """Report nothing."""


# -- places ------------------------------------------------------------------------------------------------------------


def check_places(inputs: Iterable[str | Path], outputs: Iterable[str | Path | None]) -> None:
    """Refuse to write over what is read, to one place twice, or into a folder that does not exist.

    Raises:
        ValueError: An output is an input, or another output.
        FileNotFoundError: An output's folder does not exist.
    """
    taken = {Path(path).resolve(): "it is what is read" for path in inputs}
    for path in filter(None, outputs):
        need_folder(Path(path))
        if reason := taken.get(Path(path).resolve()):
            raise ValueError(f"{path} cannot be written: {reason}; choose another name")
        taken[Path(path).resolve()] = "another result is written there"


def output_folder(path: str | os.PathLike[str]) -> Path:
    """Make the output folder if need be; NotADirectoryError or PermissionError say why it cannot be one."""
    folder = Path(path)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        raise NotADirectoryError(f"output {folder} must be a folder, and a file is in its place") from None
    if not os.access(folder, os.W_OK | os.X_OK):
        raise PermissionError(f"output folder {folder} cannot be written to; choose another or change its permissions")
    return folder


def folder_of_one_run(folder: Path, names: Iterable[str], endings: Iterable[str] = ()) -> Path:
    """Make a folder for the numbered files of one run, which replaces files of these names and deletes nothing.

    A ValueError refuses one that holds other files of these endings, from an earlier run or of the user's own.
    `endings` are those that only this run's files may have; default: those of the names.
    """
    need_folder(folder)
    names = set(names)
    endings = {*endings} or {Path(name).suffix.lower() for name in names}
    there = [path.name for path in folder.iterdir()] if folder.is_dir() else []
    others = sorted(n for n in there if n not in names and n[0] != "." and Path(n).suffix.lower() in endings)
    if others:
        shown = some_of(others, 3)
        raise ValueError(
            f"folder {folder} holds {len(others)} files that this run would not write over ({shown}) and that would be "
            "taken for its own; delete them, or choose another folder"
        )
    folder.mkdir(exist_ok=True)
    return folder


# -- pictures ----------------------------------------------------------------------------------------------------------


def checked_picture(path: str | Path) -> Path:
    """Return where to write a picture, or refuse an ending that no picture has with a ValueError."""
    if Path(path).suffix.lower() not in PICTURE_SUFFIXES:
        raise ValueError(f"pictures are written as {' '.join(PICTURE_SUFFIXES)}, got {path}")
    return Path(path)


def save_picture(picture: Image.Image, path: Path) -> None:
    """Write a picture that is whole or not there."""
    with whole_file(path) as partial:
        picture.save(partial)


# -- folders that a later run continues --------------------------------------------------------------------------------


def claim_folder(
    folder: Path, record: str, made_of: Mapping[str, str], request: Mapping[str, Any], *, overwrite: bool
) -> None:
    """Write down in a file `record` what a folder is to hold; refuse one that holds something else.

    `made_of` is a fingerprint of the inputs by name; `request`, as plain data, is what the files depend on beside that.

    Raises:
        OutputExistsError: What it holds was made differently, of other files, or by something else.
    """
    held = None if overwrite else read_record(folder, record, OutputExistsError, ADVICE, keys=("request", "sources"))
    if held is not None:
        before, known = held["request"], held["sources"]
        drawn = {LOOK: before.get(LOOK, request.get(LOOK))}
        differing = [changes(before | drawn, {**drawn, **request})]
        changed = [name for name, found in made_of.items() if known.get(name, found) != found]
        differing += [f"the files of {name or 'its source'} have changed" for name in changed]
        if said := "; ".join(filter(None, differing)):
            raise OutputExistsError(f"{folder} holds results of another request: {said}; {ADVICE}")
        request, made_of = {**before, **request}, {**known, **made_of}
    write_json(folder / record, {"request": dict(request), "sources": dict(made_of)})


def claim(folder: Path, record: str, request: Mapping[str, Any], error: type[Exception] = ValueError) -> None:
    """Do as `claim_folder` for a cache that processes share: its record is the request, and is written once."""
    folder.mkdir(parents=True, exist_ok=True)
    advice = "choose another folder, or delete that one"
    if read_record(folder, record, error, advice) is None:
        write_json(folder / record, request)
    if found := changes(read_json(folder / record, advice), request):
        raise error(f"{folder} holds results of another request: {found}; {advice}")


def read_record(
    folder: Path, record: str, error: type[Exception], advice: str, keys: Iterable[str] = ()
) -> dict[str, Any] | None:
    """Read how the files in a folder were made; None for an empty one. One with files and no record is refused."""
    others = entries(folder)  # listed first: another process writes its record before its files
    if (folder / record).exists():
        return read_json(folder / record, f"how the files beside it were made is lost; {advice}", keys=keys)
    if others:
        raise error(f"{folder} holds {others[0].name} and no {record}, so something else made it; {advice}")
    return None


def fingerprint_files(files: Iterable[Path]) -> str:
    digest = hashlib.sha256()
    for path in files:
        seen = path.stat()
        digest.update(f"{path.name}\0{seen.st_size}\0{seen.st_mtime_ns}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()


@contextmanager
def noting_failure(failed: MutableMapping[str, str], name: str) -> Iterator[None]:
    """Note in `failed` why a source cannot be processed, so that the others continue; write errors are raised."""
    try:
        yield
    except (VideoError, ValueError, torch.OutOfMemoryError, FileNotFoundError, Image.UnidentifiedImageError) as error:
        logger.debug("%s failed", name, exc_info=True)
        failed[name] = str(error) or type(error).__name__
