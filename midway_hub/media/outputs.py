"""Output files and folders: the checks that come before any work, and writing images."""

import errno
import io
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from PIL import Image

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.atomic import IS_WINDOWS, need_folder, whole_file
from midway_hub._utils.files.scratch import scratch_folder
from midway_hub._utils.messages import some_of
from midway_hub.media.finding import kind_of

PICTURE_SUFFIXES = (".png", ".jpg", ".jpeg", ".webp")


def check_places(inputs: Iterable[str | Path], outputs: Iterable[str | Path | None]) -> None:
    """Refuse to write over what is read, to one place twice, or where nothing can be written.

    Raises:
        ValueError: An output is an input, or another output.
        FileNotFoundError: An output's folder does not exist.
        PermissionError: It is read-only.
    """
    paths = [Path(path) for path in outputs if path]
    check_not_inputs(inputs, paths)
    written = set()
    for path in paths:
        need_folder(path)
        if path.resolve() in written:
            raise ValueError(f"two outputs would be written to {path}; choose another name for one of them")
        written.add(path.resolve())
    _check_writable(paths)


def check_not_inputs(inputs: Iterable[str | Path], outputs: Iterable[str | Path | None]) -> None:
    """Do only the first check of `check_places`, for outputs whose folder may be missing or read-only."""
    if replaced := replaced_inputs(inputs, outputs):
        raise ValueError(f"the output would overwrite the input {replaced[0]}; choose another name")


def replaced_inputs(inputs: Iterable[str | Path], outputs: Iterable[str | Path | None]) -> list[Path]:
    """Return the outputs that are also inputs. The inputs are iterated only if an output exists."""
    existing = [Path(path) for path in outputs if path and Path(path).exists()]
    if not existing:
        return []

    read = {os.path.realpath(path) for path in inputs}
    in_any_case = {path.casefold(): path for path in read}  # macOS takes a.png and A.PNG for one file

    def is_read(path: Path) -> bool:
        real = os.path.realpath(path)
        similar = in_any_case.get(real.casefold())
        return real in read or (similar is not None and Path(similar).exists() and path.samefile(similar))

    return [*filter(is_read, existing)]


def check_files(outputs: Iterable[str | Path | None]) -> None:
    """Do as `check_places` for outputs that are files; an IsADirectoryError refuses a folder in the place of one."""
    paths = [Path(path) for path in outputs if path]
    check_places((), paths)
    for path in paths:
        if path.is_dir():
            raise IsADirectoryError(f"output {path} must be a file, but it is a folder; choose another name")
        if IS_WINDOWS and path.exists() and not os.access(path, os.W_OK):  # other systems can replace it
            raise PermissionError(f"output {path} is read-only; choose another name or change its permissions")


def _check_writable(outputs: Iterable[Path]) -> None:
    """Take the first step of an atomic write in each folder, since permissions do not tell whether it works."""
    for folder, path in {path if path.is_dir() else path.parent: path for path in outputs}.items():
        try:
            with scratch_folder(folder / (path.name or "output")):
                pass
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                continue  # the writer explains a full disk
            raise PermissionError(
                f"cannot write {path}: folder {folder} cannot be written to ({error.strerror}); choose another or "
                "change its permissions"
            ) from error


def refuse_existing(paths: Iterable[Path]) -> None:
    """Raise a FileExistsError if a folder that a command has not used before has files that it would replace."""
    if existing := [str(path) for path in paths if path.exists()]:
        raise FileExistsError(
            f"this command would replace {some_of(existing)}, which it has no record of writing; move them elsewhere, "
            "or choose another folder"
        )


def output_suffix(path: str | os.PathLike[str]) -> str:
    """Return the extension of an output in lower case; it is empty for a folder, such as `run_0.5` or `run.old/`."""
    out = Path(path).expanduser()
    is_decimal = out.suffix[1:2].isdigit() and kind_of(out) is None
    return "" if out.is_dir() or is_decimal or os.fspath(path).endswith(("/", os.sep, ".")) else out.suffix.lower()


def output_folder(path: str | os.PathLike[str]) -> Path:
    """Make the output folder if need be; NotADirectoryError or PermissionError say why it cannot be one."""
    folder = local_path(path)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except FileExistsError, NotADirectoryError:
        raise NotADirectoryError(f"output {folder} must be a folder, but it is a file") from None
    if not os.access(folder, os.W_OK | os.X_OK):
        raise PermissionError(f"output folder {folder} cannot be written to; choose another or change its permissions")
    return folder


def resumable_folder(path: Path) -> Path:
    """Do as `output_folder`, but leave a folder that has files: it may be finished, and then needs no write access."""
    return path if path.is_dir() and any(path.iterdir()) else output_folder(path)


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


def numbered_files(folder: Path, names: Sequence[str], suffix: str, inputs: Sequence[Path]) -> list[Path]:
    """Create the folder for one file per frame, and return their paths; the errors are those of `folder_of_one_run`."""
    files = [folder / f"{name}{suffix}" for name in names]
    folder_of_one_run(folder, (file.name for file in files))
    check_places(inputs, files)
    return files


def checked_picture(path: str | Path) -> Path:
    """Return the path of an output image; an unsupported extension is a ValueError."""
    if Path(path).suffix.lower() not in PICTURE_SUFFIXES:
        raise ValueError(f"unsupported extension of {path}; images are written as {' '.join(PICTURE_SUFFIXES)}")
    return Path(path)


def save_picture(picture: Image.Image, path: Path, **options: Any) -> None:
    """Write an image atomically; `options` are Pillow's for its format."""
    buffer = io.BytesIO()  # Pillow does not notice a full disk in the last block of a JPEG file
    picture.save(buffer, Image.registered_extensions()[path.suffix.lower()], **options)
    with whole_file(path) as partial:
        partial.write_bytes(buffer.getbuffer())
