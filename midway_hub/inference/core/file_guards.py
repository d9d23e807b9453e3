"""Keep a command from replacing the files that it reads, and files whose names the user has not given.

The modules of `hub` are imported on first use, because flow starts without huggingface_hub.
"""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.hashes import hash_file, hashed_name
from midway_hub.media.finding import files_in

MODEL_PATTERNS = ("*config.json", "*model*.safetensors*", "*model*.bin*")
_LIBRARY_PREFIX = re.compile(r"^(transformers:|timm:local-dir:)")  # which a path follows


def clip_files(clips: Iterable[str | Path]) -> Iterator[Path]:
    """Yield the paths of clips that are not open, and the images of those that are folders, for `check_places`."""
    for clip in map(Path, clips):
        yield clip
        yield from files_in(clip)


def named_paths(*arguments: object) -> tuple[Path, ...]:
    """Return the existing paths among a function's arguments and their lists, which its result must not replace."""
    items = (item for each in arguments for item in (each if isinstance(each, list | tuple) else [each]))
    texts = (os.path.expanduser(item) for item in items if isinstance(item, str | os.PathLike))  # noqa: PTH111  # any text
    return tuple(Path(text).absolute() for text in texts if os.path.lexists(text))


def model_files(*names: str | Path | None) -> Iterator[Path]:
    """Yield the local files that models, heads or classifiers of these names are loaded from, for `check_places`."""
    from midway_hub.hub.weight_files import CONVERSION, CREDITS, GOLDEN, HEADS

    for name in filter(None, names):
        path = Path(_LIBRARY_PREFIX.sub("", str(name))).expanduser()
        if not path.is_dir():
            yield path
        for pattern in (*MODEL_PATTERNS, CONVERSION, CREDITS, GOLDEN, HEADS):
            yield from path.glob(pattern)


@contextmanager
def keeping_user_files(*outputs: Path | None) -> Iterator[None]:
    """Move existing files to `NAME.replaced` for a block that writes to default names or side files.

    A file is simply replaced if the cache records that such a block has written it, and it is unchanged since. Call
    `check_places` first, because an input would be moved too.
    """
    files = [file for file in outputs if file is not None]
    with ExitStack() as backups:
        for file in files:
            if not _is_as_written(file):
                backups.enter_context(Backup(file)).move(file)
        yield
        for file in filter(Path.is_file, files):  # before those that were not written move back
            _record_as_written(file)


def _record_as_written(file: Path) -> None:
    from midway_hub.hub.cache import write_note

    write_note(_note_of(file), {"sha256": hash_file(file)})


def _is_as_written(file: Path) -> bool:
    from midway_hub.hub.cache import read_note

    recorded = read_note(_note_of(file)).get("sha256")
    with suppress(OSError):
        return recorded is not None and file.is_file() and recorded == hash_file(file)
    return False


def _note_of(file: Path) -> Path:
    from midway_hub.hub.cache import own_cache

    return own_cache(None) / "outputs" / f"{hashed_name(str(file.parent.resolve() / file.name))}.json"
