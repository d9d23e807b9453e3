"""The files of a checkpoint folder: their names, integrity checks and checksums."""

import contextlib
import hashlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import constants
from safetensors import SafetensorError, safe_open

from midway_hub._utils.files import (
    DamagedFileError,
    apply_umask,
    hash_file,
    read_json,
    refuse_irregular,
    shown,
    whole_file,
    write_json,
)
from midway_hub.hub.connection import CorruptWeightsError, WeightsNotFoundError

CONFIG = "config.json"
PREPROCESSOR = "preprocessor_config.json"
CONVERSION = "conversion.json"
CARD = "README.md"
CREDITS = "credits.json"
GOLDEN = "golden.safetensors"
WEIGHTS = "model.safetensors"
INDEX = "model.safetensors.index.json"
HEADS = "heads.safetensors"
"""The heads that only pretraining uses, for runs that continue from this checkpoint; no network loads them."""
MODEL_TYPE = "midway"
HEAD_TYPE = "midway_head"  # `model_type` of a head that is saved alone
SEGMENTER_TYPE = "midway_motion_segmenter"
OTHER_MODEL_TYPES = {"midway_conv": "a convolutional encoder", SEGMENTER_TYPE: "a motion segmenter"}
"""The other types of model that this package saves; `load_encoder` loads them."""

_PICKLES = (".pth", ".pt", ".bin", ".ckpt", ".pkl")

Shape = tuple[int, ...]


@dataclass(frozen=True)
class Header:
    """The header of a safetensors file: its metadata, and the shape and dtype (such as `F32`) of every tensor."""

    metadata: Mapping[str, str]
    shapes: Mapping[str, Shape]
    dtypes: Mapping[str, str]


def read_header(path: str | Path) -> Header:
    """Read the header of a safetensors file, and check that it matches the file's size exactly.

    Raises:
        WeightsNotFoundError: There is no such file.
        CorruptWeightsError: It is truncated, too long, inconsistent, or not a safetensors file.
    """
    path = Path(path)
    refuse_irregular(path)
    if not path.is_file():
        raise WeightsNotFoundError(f"There is no file {path}")
    with path.open("rb") as file:
        if file.read(23) == b"version https://git-lfs":
            raise CorruptWeightsError(f"{path} is a Git LFS pointer. Run `git lfs pull` to get the file.")
    try:
        with safe_open(path, framework="np") as file:
            parts = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118  # it is not a mapping
            shapes = {name: tuple(part.get_shape()) for name, part in parts.items()}
            dtypes = {name: part.get_dtype() for name, part in parts.items()}
            return Header(metadata=file.metadata() or {}, shapes=shapes, dtypes=dtypes)
    except (SafetensorError, ValueError) as error:
        raise CorruptWeightsError(
            f"{path} ({path.stat().st_size} bytes) is truncated, damaged or not a safetensors file: {error}."
        ) from error


def check_safetensors(path: str | Path) -> dict[str, str]:
    """Check that a safetensors file is complete, reading only its header, and return its metadata.

    Errors are those of `read_header`.
    """
    return dict(read_header(path).metadata)


def shapes_of(directory: Path, variant: str | None = None) -> dict[str, Shape]:
    """Return the shape of every tensor of a checkpoint folder by its name; see `read_header`."""
    paths = weight_files(directory, variant)
    return {name: shape for path in paths for name, shape in read_header(path).shapes.items()}


def count_blocks(names: Iterable[str], prefix: str) -> int:
    """Count blocks from tensor names: one more than the highest index after the regular expression `prefix`."""
    numbers = (int(match[1]) for match in map(re.compile(prefix + r"(\d{1,9})\.").match, names) if match)
    return max(numbers, default=-1) + 1


def weight_names(variant: str | None = None) -> tuple[str, str]:
    """Return the names of the single weight file and of the index of shards, for a variant such as `fp16`."""
    if variant is None:
        return WEIGHTS, INDEX
    return f"model.{variant}.safetensors", f"model.safetensors.index.{variant}.json"


def is_weight_file(name: str, variant: str | None = None) -> bool:
    """Return whether a name is that of the single weight file, of a shard or of their index."""
    single, index = weight_names(variant)
    return name == index or re.sub(r"-\d+-of-\d+(?=\.safetensors$)", "", name) == single


def weight_files(directory: Path, variant: str | None = None) -> list[Path]:
    """Return `model.safetensors`, or the shards that an index names, which need not exist; empty without either."""
    single, index = weight_names(variant)
    for name in (single, index):
        refuse_irregular(directory / name)
        if (directory / name).is_file():
            return [directory / shard for shard in ([name] if name == single else shard_names(directory / name))]
    return []


@contextlib.contextmanager
def replacing_checkpoint(directory: Path, variant: str | None = None) -> Iterator[Path]:
    """Yield an empty folder to save into, whose files then move into `directory` and replace the weights there.

    Left alone, an earlier `model.safetensors` would take precedence over new shards. A failed save changes nothing.

    Raises:
        NotADirectoryError: `directory` is a file.
    """
    if directory.is_file():
        raise NotADirectoryError(f"{directory} is a file; a checkpoint is saved in a folder.")
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".", suffix=".partial", dir=directory) as staging:
        yield Path(staging)
        saved = {path.name: path for path in Path(staging).iterdir()}
        for name, path in saved.items():
            apply_umask(path)
            path.replace(directory / name)
    if any(is_weight_file(name, variant) for name in saved):  # not where only an adapter was saved
        for path in directory.iterdir():
            if is_weight_file(path.name, variant) and path.name not in saved:
                path.unlink()


def shard_names(index: Path) -> list[str]:
    """Return the sorted file names of the shards in an index.

    Raises:
        CorruptWeightsError: The index lists no shards, or one that is not a safetensors file in the same folder.
    """
    weight_map = read_object(index).get("weight_map")
    if not isinstance(weight_map, dict) or not weight_map:
        raise CorruptWeightsError(f"{index} has no 'weight_map' (the mapping from tensors to shard files).")
    names = {str(name) for name in weight_map.values()}
    for name in names:
        if Path(name).name != name or "\\" in name or not name.endswith(".safetensors"):
            raise CorruptWeightsError(f"{index} lists {name!r}, which is not a safetensors file in the same folder.")
    return sorted(names)


def check_directory(directory: Path, variant: str | None = None) -> dict[str, Shape]:
    """Check that a folder contains a complete checkpoint of this package, and return its tensor shapes by name.

    Raises:
        WeightsNotFoundError: The configuration, the weights or a shard is missing; the message names it.
        CorruptWeightsError: A file is damaged.
        ValueError: The configuration is another model's.
    """
    contents = sorted(path.name for path in directory.iterdir())
    if CONFIG not in contents:
        raise WeightsNotFoundError(
            f"{directory} has no {CONFIG}, so it is not a saved MidwayNetwork. It contains: "
            f"{', '.join(contents) or 'nothing'}. Pass the folder that save_pretrained() wrote."
        )
    check_model_type(read_object(directory / CONFIG), str(directory / CONFIG), directory)
    files = weight_files(directory, variant)
    if not files:
        raise WeightsNotFoundError(
            f"{directory} has {neither_file(variant)}.{_missing_weights_advice(directory, contents)}"
        )
    missing = [path.name for path in files if not path.exists()]
    if missing:
        raise WeightsNotFoundError(
            f"{directory} is missing {len(missing)} of {len(files)} shards: {', '.join(missing)}. Copy or download "
            "the checkpoint again."
        )
    return {name: shape for path in files for name, shape in read_header(path).shapes.items()}


def neither_file(variant: str | None) -> str:
    """Name the weight files that were looked for, for an error message."""
    single, index = weight_names(variant)
    return f"neither {single} nor {index}" + ("" if variant is None else f" (variant={variant!r})")


def check_model_type(config: Mapping[str, Any], where: str, source: Path | str) -> None:
    """Refuse a configuration that is neither a Midway Network's nor a head's.

    Args:
        config: The contents of a `config.json`.
        where: Where it was read, for the message.
        source: The model's folder, or its Hub repository as a string.

    Raises:
        ValueError: It is another model's; the message says how to load that.
    """
    model_type = config.get("model_type")
    if model_type in (MODEL_TYPE, HEAD_TYPE):
        return

    if "pretrained_cfg" in config:
        name = f"timm:{'local-dir' if isinstance(source, Path) else 'hf-hub'}:{source}"
        advice = f"It is a timm model; to use it as an encoder, pass {name!r}."
    elif not isinstance(model_type, str):
        advice = "Pass the folder that save_pretrained() wrote."
    elif model_type in OTHER_MODEL_TYPES:
        advice = f"It is {OTHER_MODEL_TYPES[model_type]}; load it with midway_hub.load_encoder."
    else:
        advice = f"To use a ViT from transformers as an encoder, pass {f'transformers:{source}'!r}."
    raise ValueError(f"{where} describes a model of type {shown(model_type)}, not {MODEL_TYPE!r}. {advice}")


def stored_type(folder: str | Path) -> str | None:
    """Return the `model_type` in a folder's configuration, or None if there is none."""
    return read_note(Path(folder) / CONFIG).get("model_type")


def read_object(path: Path) -> dict[str, Any]:
    """Read one of a checkpoint's JSON files.

    Raises:
        CorruptWeightsError: It does not contain a JSON object.
    """
    try:
        return read_json(path)
    except DamagedFileError as error:
        raise CorruptWeightsError(str(error)) from None


def is_pickle(name: str) -> bool:
    return name.lower().endswith(_PICKLES)


def _missing_weights_advice(directory: Path, contents: list[str]) -> str:
    for name in filter(is_pickle, contents):
        return f" Convert {name} first: `midway-hub convert {directory / name} -o OUT`."
    for name in contents:
        if name.endswith(".safetensors"):
            return f" To load {name}, pass that file: {directory / name}."
    return f" It contains: {', '.join(contents)}."


# The package's cache. Files are hashed once: a digest is cached until the file's size or time stamp changes.


def own_cache(cache_dir: str | os.PathLike[str] | None) -> Path:
    """Return this package's cache folder, in `cache_dir` or the Hugging Face assets cache. It need not exist."""
    return Path(constants.HF_ASSETS_CACHE if cache_dir is None else cache_dir).expanduser().absolute() / "midway_hub"


def link_or_copy(source: Path, target: Path) -> None:
    """Atomically make `target` a symbolic link to an absolute path, or a copy where there are no links."""
    with whole_file(target, durable=False) as link:
        with contextlib.suppress(OSError, NotImplementedError):
            link.symlink_to(source)
        if not link.exists():
            shutil.copyfile(source, link)


def digest(path: Path, root: Path, *, git: bool = False) -> str:
    """Return a file's sha256 or git blob id. The result is cached in `root` (`own_cache`) if that is writable."""
    real = Path(os.path.realpath(path))
    note = _digest_note(path, root)
    kind = "git" if git else "sha256"

    cached = read_note(note)
    before = _file_state(real)
    if cached.get("file") != before:
        cached = {"file": before}
    if kind not in cached:
        cached[kind] = hash_file(real, git=git)
        if _file_state(real) == before:  # it did not change while it was hashed
            write_note(note, cached)
    return str(cached[kind])


def cached_digest(path: Path, root: Path) -> str | None:
    """Return the digest that a file had when it was last hashed, even if it has changed since."""
    cached = read_note(_digest_note(path, root))
    return cached.get("sha256") or cached.get("git")


def forget_digest(path: Path, root: Path) -> None:
    """Remove a file's cached digest."""
    with contextlib.suppress(OSError):
        _digest_note(path, root).unlink()


def read_note(path: Path) -> dict[str, Any]:
    """Read an optional JSON object, such as a record in the cache; empty if it is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        return read_json(path)
    return {}


def write_note(path: Path, content: dict[str, Any]) -> None:
    """Atomically write a JSON record to the cache; do nothing if the cache is not writable."""
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_json(path, content)


def _file_state(path: Path) -> dict[str, Any]:
    stat = path.stat()
    return {"path": str(path), "size": stat.st_size, "mtime_ns": stat.st_mtime_ns}


def _digest_note(path: Path, root: Path) -> Path:
    return root / "digests" / f"{hashlib.sha256(os.path.realpath(path).encode()).hexdigest()[:32]}.json"
