"""The files of a checkpoint folder: their names, how they are checked, and how they are replaced."""

import contextlib
import re
import shlex
import tempfile
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.atomic import apply_umask, refuse_irregular
from midway_hub._utils.files.json import DamagedFileError, read_json
from midway_hub._utils.files.shared_paths import located, stored_path
from midway_hub._utils.messages import shown, some_of
from midway_hub.hub.cache import read_note
from midway_hub.hub.errors import CorruptWeightsError, WeightsNotFoundError
from midway_hub.registry import MOTION_SEGMENTER, PICKLE_SUFFIXES, weights_folder

CONFIG = "config.json"
PREPROCESSOR = "preprocessor_config.json"
VIDEO_PREPROCESSOR = "video_preprocessor_config.json"
ADAPTER_CONFIG = "adapter_config.json"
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

_ENCODER_FOLDER = re.compile(r"(timm:local-dir:|transformers:|midway:)(.+)", re.DOTALL)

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


def check_no_adapter(names: Container[str], place: str | Path) -> None:
    """Raise a FileExistsError if the files of a folder or a repository, where a model is to go, include an adapter."""
    if ADAPTER_CONFIG in names:
        raise FileExistsError(
            f"{place} has a PEFT adapter ({ADAPTER_CONFIG}), which loading would apply on top of this model, even if "
            "it is already merged. Choose another folder or repository."
        )


def check_replaceable(
    directory: Path, model_type: str, parts: Container[str], *, unread: Container[str] = (), adapter: bool = False
) -> None:
    """Refuse to save a model over weights that it would not replace, but delete.

    Args:
        directory: The folder. Its variants count too, since they share one `config.json`.
        model_type: That of the model.
        parts: The top-level modules, parameters and buffers that the model's class loads.
        unread: Keys of these parts that were skipped when the model was loaded from this folder.
        adapter: Whether only a PEFT adapter is saved.

    Raises:
        FileExistsError: The folder has other weights, or an adapter that would be applied to the saved model.
    """
    if not adapter:
        check_no_adapter([path.name for path in directory.glob("*")], directory)

    keys: set[str] = set()
    for path in directory.glob("adapter_model.safetensors" if adapter else "model*.safetensors"):
        if adapter or re.fullmatch(r"model(\.[^.]+|-\d+-of-\d+)?\.safetensors", path.name):
            with contextlib.suppress(CorruptWeightsError, WeightsNotFoundError):  # saving again repairs the folder
                keys |= {key.removeprefix("base_model.model.") for key in read_header(path).shapes}

    is_other_type = not adapter and stored_type(directory) not in (None, model_type)
    if lost := {
        key.partition(".")[0] for key in keys if is_other_type or key in unread or key.split(".")[0] not in parts
    }:
        classes = read_note(directory / CONFIG).get("architectures")
        loader = classes[0] if isinstance(classes, list) and classes else "the class that saved it"
        raise FileExistsError(
            f"{directory} has weights of {some_of(sorted(lost))} that this model did not load, and saving would delete "
            f"them. Save to another folder, or load all of this one with {loader}."
        )


def save_replacing(
    save: Callable[..., None], folder: str | Path, model_type: str, parts: Container[str], **options: Any
) -> None:
    """Call transformers' `save_pretrained` of a model so that it replaces the checkpoint in a folder.

    `model_type`, `parts` and the errors are those of `check_replaceable`. The `options` go to `save`.
    """
    directory = local_path(folder)
    if options.get("push_to_hub"):
        options.setdefault("repo_id", directory.name)
    check_replaceable(directory, model_type, parts)
    with replacing_checkpoint(directory, options.get("variant")) as staging:
        save(staging, **options)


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
        if Path(name).name != name or "\\" in name or Path(name).suffix not in index.suffixes:
            raise CorruptWeightsError(f"{index} lists {name!r}, which is not a safetensors file in the same folder.")
    return sorted(names)


def check_directory(directory: Path, variant: str | None = None) -> None:
    """Check that a folder contains a complete checkpoint of this package.

    Raises:
        WeightsNotFoundError: The configuration, the weights or a shard is missing; the message names it.
        CorruptWeightsError: A file is damaged.
        ValueError: The configuration is another model's.
    """
    contents = sorted(path.name for path in directory.iterdir())
    advice = f"It contains: {', '.join(contents) or 'nothing'}. Pass the folder that save_pretrained() wrote."
    if "config.yaml" in contents and "run.json" in contents:
        advice = f"It is a training run, whose network is in {directory / 'export'}"
        command = f"midway-hub train export {shlex.quote(str(directory))}"
        advice += "." if "export" in contents else f" once it has finished. See `{command}`."
    if ADAPTER_CONFIG in contents:
        advice = "It is a PEFT adapter. Load it with PeftModel, and save the result of merge_and_unload()."
    if CONFIG not in contents:
        raise WeightsNotFoundError(f"{directory} has no {CONFIG}, so it is not a saved MidwayNetwork. {advice}")
    check_model_type(read_object(directory / CONFIG), directory)

    files = weight_files(directory, variant)
    if not files:
        for name in contents:
            if is_pickle(name):
                advice = f"Convert {name} first: `midway-hub convert {shlex.quote(str(directory / name))} -o OUT`."
            elif name.endswith(".safetensors"):
                advice = f"To load {name}, pass that file: {directory / name}."
        wanted = " nor ".join(weight_names(variant)) + (f" (variant={variant!r})" if variant else "")
        raise WeightsNotFoundError(f"{directory} has neither {wanted}. {advice}")
    if missing := [path.name for path in files if not path.exists()]:
        raise WeightsNotFoundError(
            f"{directory} is missing {len(missing)} of {len(files)} shards: {', '.join(missing)}. Copy or download "
            "the checkpoint again."
        )
    for path in files:
        read_header(path)


def check_model_type(config: Mapping[str, Any], source: Path | str) -> None:
    """Refuse a configuration that is neither a Midway Network's nor a head's.

    Args:
        config: The contents of a `config.json`.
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
    raise ValueError(
        f"The {CONFIG} of {source} describes a model of type {shown(model_type)}, not {MODEL_TYPE!r}. {advice}"
    )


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
    return name.lower().endswith(PICKLE_SUFFIXES)


def segmenter_folder(name: str | Path) -> Path:
    """Return the folder of a motion segmenter: a path, or that of the bundled `motion_segmenter_pico`."""
    return weights_folder() / MOTION_SEGMENTER if str(name) == MOTION_SEGMENTER else Path(name)


def is_segmenter(folder: str | Path) -> bool:
    """Return whether a folder contains a motion segmenter."""
    return stored_type(folder) == SEGMENTER_TYPE


def relative_source(source: str, folder: Path) -> str:
    """Return how the `config.json` in a folder names an encoder: a local one without its absolute path."""
    match = _ENCODER_FOLDER.fullmatch(source)
    return match[1] + stored_path(match[2], folder) if match and Path(match[2]).is_absolute() else source


def with_absolute_encoder(config: dict[str, Any], path: Path) -> dict[str, Any]:
    """Undo `relative_source` in the contents of a `config.json`; `path` is that file or its folder."""
    folder = path.parent if path.is_file() else path
    encoder = config.get("encoder")
    if isinstance(encoder, dict) and (match := _ENCODER_FOLDER.fullmatch(str(encoder.get("source")))):
        return {**config, "encoder": {**encoder, "source": match[1] + located(match[2], folder)}}
    return config
