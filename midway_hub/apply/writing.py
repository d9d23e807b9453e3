"""Output files and folders: checks before any work, images, and records of what a folder was made from."""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from PIL import Image

from midway_hub.media.files import changes, differences, need_folder, read_json, some_of, whole_file, write_json
from midway_hub.media.finding import entries

PICTURE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp")
SAMPLES = 6  # frames of a video that are looked at before it is written, to find one scale or one legend for all of it
LOOK = "look"  # the part of a request that concerns pictures alone: a run that draws none has no such part
ADVICE = "use another folder, or replace everything with --overwrite (overwrite=True)"
OPTION_NAMES = {"both": "bidirectional"}  # command-line options whose key in a record differs

Progress = Callable[[str, int, int], None]
"""Called with what is being done, how much of it is done, and how much there is."""


class OutputExistsError(FileExistsError):
    """An output exists that was created from other inputs or with other settings."""


def no_progress(what: str, done: int, total: int) -> None:
    """Report nothing."""


# -- places ------------------------------------------------------------------------------------------------------------


def check_places(inputs: Iterable[str | Path], outputs: Iterable[str | Path | None]) -> None:
    """Refuse to write over what is read, to one place twice, or into a folder that does not exist.

    Raises:
        ValueError: An output is an input, or another output.
        FileNotFoundError: An output's folder does not exist.
    """
    read = {Path(path).resolve() for path in inputs}
    written = set()
    for path in map(Path, filter(None, outputs)):
        need_folder(path)
        if path.resolve() in read:
            raise ValueError(f"the output would overwrite the input {path}; choose another name")
        if path.resolve() in written:
            raise ValueError(f"two outputs would be written to {path}; choose another name for one of them")
        written.add(path.resolve())


def output_folder(path: str | os.PathLike[str]) -> Path:
    """Make the output folder if need be; NotADirectoryError or PermissionError say why it cannot be one."""
    folder = Path(path)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except (FileExistsError, NotADirectoryError):
        raise NotADirectoryError(f"output {folder} must be a folder, but it is a file") from None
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
            f"folder {folder} contains {len(others)} other files ({shown}) that could be mistaken for results of this "
            "run; delete them, or choose another folder"
        )
    folder.mkdir(exist_ok=True)
    return folder


# -- pictures ----------------------------------------------------------------------------------------------------------


def checked_picture(path: str | Path) -> Path:
    """Return the path of an output image; an unsupported extension is a ValueError."""
    if Path(path).suffix.lower() not in PICTURE_SUFFIXES:
        raise ValueError(f"unsupported extension of {path}; images are written as {' '.join(PICTURE_SUFFIXES)}")
    return Path(path)


def save_picture(picture: Image.Image, path: Path) -> None:
    """Write an image atomically."""
    with whole_file(path) as partial:
        picture.save(partial)


# -- folders that a later run continues --------------------------------------------------------------------------------


def claim_folder(
    folder: Path, record: str, made_of: Mapping[str, str], request: Mapping[str, Any], *, overwrite: bool
) -> None:
    """Record the inputs and settings of a folder in its file `record`; refuse a folder with other results.

    `made_of` is a fingerprint of the inputs by name; `request`, as plain data, is what the files depend on beside that.

    Raises:
        OutputExistsError: Its files were created with other settings, from other inputs, or by another program.
    """
    held = None if overwrite else read_record(folder, record, OutputExistsError, ADVICE, keys=("request", "sources"))
    if held is not None:
        before, known = held["request"], held["sources"]
        drawn = {LOOK: before.get(LOOK, request.get(LOOK))}
        problems = [_describe_changes(before | drawn, {**drawn, **request})]
        changed = [name for name, found in made_of.items() if known.get(name, found) != found]
        if changed:
            problems.append(f"the files of {some_of([name or 'its source' for name in changed])} have changed")
        if any(problems):
            raise OutputExistsError(f"cannot resume {folder}: {'; '.join(filter(None, problems))}; {ADVICE}")
        request = {**before, **request}
        made_of = {**known, **made_of}
    write_json(folder / record, {"request": dict(request), "sources": dict(made_of)})


def recorded_request(folder: Path, record: str) -> dict[str, Any]:
    """Return the request in a folder's record; empty if it is missing or damaged, which `claim_folder` reports."""
    with suppress(OSError, ValueError, TypeError):
        return dict(read_json(folder / record, keys=("request",))["request"])
    return {}


def _describe_changes(record: Mapping[str, Any], request: Mapping[str, Any]) -> str:
    """Say how a folder's record differs from a request, naming a switch as it is typed; empty if it does not."""
    changed = changes(record, request)
    if not changed:
        return ""
    for name, (old, new) in differences(record, request).items():
        option = OPTION_NAMES.get(name, name)
        if old is None and new is True:
            return f"it was created without --{option}"
        if old is True and new is None:
            return f"it was created with --{option}"
        if name == "keyframes":
            return f"it was created with --keyframes {old or 1}, not {new or 1}"
    return f"it was created with other settings: {changed}"


def claim(folder: Path, record: str, request: Mapping[str, Any], error: type[Exception] = ValueError) -> None:
    """Do as `claim_folder` for a cache that processes share: its record is the request, and is written once."""
    folder.mkdir(parents=True, exist_ok=True)
    advice = "choose another folder, or delete that one"
    if read_record(folder, record, error, advice) is None:
        write_json(folder / record, request)
    if found := changes(read_json(folder / record, advice), request):
        raise error(f"{folder} was created with other settings: {found}; {advice}")


def read_record(
    folder: Path, record: str, error: type[Exception], advice: str, keys: Iterable[str] = ()
) -> dict[str, Any] | None:
    """Read how the files in a folder were made; None for an empty one. One with files and no record is refused."""
    others = entries(folder)  # listed first: another process writes its record before its files
    if (folder / record).exists():
        return read_json(folder / record, f"the settings of the files in this folder are unknown; {advice}", keys=keys)
    if others:
        raise error(f"{folder} contains {others[0].name} but no {record}, so this command did not create it; {advice}")
    return None


def fingerprint_files(files: Iterable[Path]) -> str:
    """Return a hash of the names, sizes and modification times of files."""
    digest = hashlib.sha256()
    for path in files:
        seen = path.stat()
        digest.update(f"{path.name}\0{seen.st_size}\0{seen.st_mtime_ns}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()
