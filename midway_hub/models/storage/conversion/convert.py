"""Convert the authors' released checkpoints to safetensors. Every key is checked, and the output is atomic."""

import hashlib
import logging
import os
import re
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeGuard

import torch
from torch import Tensor

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.arrays import safetensors_header
from midway_hub._utils.files.atomic import refuse_irregular, whole_file, whole_folder
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.pickles import ConversionError, Inert, UnsafePickleError, load_checkpoint
from midway_hub._utils.messages import shown
from midway_hub._utils.version import __version__
from midway_hub.hub.weight_files import CONFIG, CONVERSION, HEADS, PREPROCESSOR, WEIGHTS, Shape, is_weight_file
from midway_hub.models.config import MidwayConfig
from midway_hub.models.storage.conversion import authors
from midway_hub.registry import COMPLETED, IMAGENET_MEAN, IMAGENET_STD, of_file

__all__ = ["ConversionError", "ConversionReport", "UnsafePickleError", "convert_checkpoint"]

logger = logging.getLogger("midway_hub")

DTYPES = {torch.float64: "F64", torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}
"""The supported dtypes, and their names in safetensors."""
_FLOATS = ", ".join(str(dtype).removeprefix("torch.") for dtype in DTYPES)
_MAX_LISTED_LINES = 40
_DUPLICATED = "duplicated, with and without `module.`"
_SURPLUS = "not part of the released network"


@dataclass(frozen=True)
class ConversionReport:
    """The result of a conversion. All but `seconds` is also in the converted folder's `conversion.json`."""

    config: MidwayConfig  # the architecture
    mapped: dict[str, str]  # the authors' key, with its entry (`student.module.backbone.cls_token`) -> our key
    dropped: dict[str, str]  # the authors' key or entry -> the reason why it was left out
    heads: dict[str, str]  # where each head count comes from, by its name in `config`
    parameters: dict[str, int]  # counts: `encoder` (one network), `dynamics` (trained ones only), `stored` (all)
    tensors: dict[str, str]  # sha256 of each tensor's bytes, by our key
    source: dict[str, str | int]  # name, sha256 and size in bytes of the checkpoint: `file`, `sha256`, `bytes`
    training: dict[str, Any]  # the training settings stored in the checkpoint; see `read_training`
    seconds: float  # time that the conversion took
    kept_heads: dict[str, str] = field(default_factory=dict)  # the authors' key -> name in `heads.safetensors`


@dataclass(frozen=True)
class _Plan:
    config: MidwayConfig
    heads: dict[str, str]
    tensors: dict[str, Tensor]
    mapped: dict[str, str]
    dropped: dict[str, str]
    dino: dict[str, tuple[str, Tensor]]  # the DINO head by the authors' key: our name and the tensor


def convert_checkpoint(
    source_pth: str | os.PathLike[str],
    out_dir: str | os.PathLike[str],
    *,
    overwrite: bool = False,
    keep_heads: bool = False,
) -> ConversionReport:
    """Convert a checkpoint of the authors to a folder that `MidwayNetwork.from_pretrained` loads.

    Nothing in the checkpoint is run or imported. Every tensor is converted and keeps its dtype, except for the DINO
    head and the training state. A file that contains only the teacher becomes an encoder without dynamics. The folder
    is written atomically, and the same input always gives the same bytes.

    An unknown key is an error. Only in the authors' three released files, which are recognised by their names, is it
    left out with a warning.

    Args:
        out_dir: Folder for `config.json`, `preprocessor_config.json`, `model.safetensors` and `conversion.json`. It
            must be empty or not exist.
        overwrite: Replace a converted checkpoint in `out_dir`. Its old weights are deleted; other files are kept.
        keep_heads: Also write the DINO head and its centre to `heads.safetensors`, to continue pretraining.

    Raises:
        UnsafePickleError: The checkpoint tries to run code; the message names the function, and nothing was run.
        ConversionError: The file is not a checkpoint or damaged, its keys or shapes are not those of a Midway Network,
            its recipe has other dynamics, a tensor contains NaN or infinity, `out_dir` cannot be written, or there is
            no DINO head to keep.
    """
    started = time.perf_counter()
    source = Path(source_pth).expanduser()
    folder = local_path(out_dir)
    check_source(source)
    _check_destination(folder, overwrite=overwrite)

    # Read and check the checkpoint.
    checkpoint = load_checkpoint(source)
    plan = _plan_file(source, checkpoint)
    dino = dict(plan.dino.values()) if keep_heads else {}
    if keep_heads and not dino:
        raise ConversionError(f"{source} has no DINO head to keep; convert it without keep_heads (--keep-heads)")
    origin = _describe_source(source, (*plan.tensors.values(), *dino.values()))
    if surplus := [(key, "") for key, reason in plan.dropped.items() if reason == _SURPLUS]:
        logger.warning(
            "%s has keys that the released network lacks. They are left out, so results may differ from the "
            "authors'; %s",
            source.name,
            "\n".join(_list_keys("surplus keys", surplus)),
        )

    # Count the parameters for the report.
    sizes = {name: tensor.numel() for name, tensor in plan.tensors.items()}
    parts = {
        "encoder": [size for name, size in sizes.items() if name.startswith("student.")],
        "dynamics": [size for name, size in sizes.items() if name.startswith("dynamics.") and authors.is_trained(name)],
        "stored": list(sizes.values()),
    }

    # Write the folder.
    with staged_folder(folder, overwrite=overwrite) as staging:
        tensors = _write_tensors(staging / WEIGHTS, plan.tensors, origin)
        if dino:
            _write_tensors(staging / HEADS, dino, origin)
        report = ConversionReport(
            config=plan.config,
            mapped=plan.mapped,
            dropped={key: why for key, why in plan.dropped.items() if not dino or key not in plan.dino},
            heads=plan.heads,
            parameters={name: sum(counts) for name, counts in parts.items()},
            tensors=dict(sorted(tensors.items())),
            source=origin,
            training=authors.read_training(checkpoint),
            seconds=time.perf_counter() - started,
            kept_heads={original: name for original, (name, _) in plan.dino.items()} if dino else {},
        )
        plan.config.save_pretrained(staging)
        write_json(staging / PREPROCESSOR, _preprocessor_config(plan.config.patch_size))
        write_json(staging / CONVERSION, _conversion_record(report))
    logger.info("converted %s: %d tensors in %.1f s", source, len(tensors), report.seconds)
    return report


def convert_heads(source_pth: str | os.PathLike[str], folder: Path) -> Path | None:
    """Add `heads.safetensors`, with the DINO head of the authors' checkpoint, to a folder converted without it.

    Errors are those of `convert_checkpoint`.

    Returns:
        The new file, or None if the checkpoint has no DINO head.
    """
    source = Path(source_pth)
    dino = dict(_plan_file(source, load_checkpoint(source)).dino.values())
    if not dino:
        return None
    with whole_file(folder / HEADS) as partial:
        _write_tensors(partial, dino, _describe_source(source, dino.values()))
    return folder / HEADS


def _describe_source(source: Path, tensors: Iterable[Tensor]) -> dict[str, str | int]:
    """Return the file's name, sha256 and size. Refuse it if its tensors, by sharing storage, exceed that size."""
    size = source.stat().st_size
    if sum(tensor.nbytes for tensor in tensors) > size:
        raise ConversionError(
            f"{source} is smaller than its tensors require: they share storage. Download the file again"
        )
    return {"file": source.name, "sha256": hash_file(source), "bytes": size}


# Accounting for every key


def _plan_file(source: Path, checkpoint: Any) -> _Plan:
    """Run `_plan`, adding the file's path to its errors."""
    try:
        return _plan(checkpoint, allow_surplus=of_file(source.name) in COMPLETED.values())
    except ConversionError as error:
        raise ConversionError(f"{source} cannot be converted: {error}") from error


def _plan(checkpoint: Any, *, allow_surplus: bool) -> _Plan:
    """Decide what happens to every entry and key of a checkpoint; the error lists all that are not recognised.

    With `allow_surplus`, these are dropped instead, if the checkpoint has no other fault.
    """
    entries = _tensor_entries(checkpoint)
    shared = list(entries) == ["teacher"]
    dropped = {entry: reason for entry, reason in authors.TRAINING_STATE.items() if entry in checkpoint}
    unknown = [(str(entry), "entry") for entry in checkpoint if entry not in (*entries, *dropped)]

    # Classify every key: converted, dropped, or unknown.
    tensors: dict[str, Tensor] = {}
    mapped: dict[str, str] = {}
    dino: dict[str, tuple[str, Tensor]] = {}
    for entry, state in entries.items():
        for key, value in state.items():
            original = f"{entry}.{key}"
            bare = str(key).removeprefix("module.")
            name = authors.converted_name(entry, bare, shared=shared)
            head = authors.head_name(entry, bare)
            if head is not None:
                dropped[original] = "DINO projection head, used in pretraining only"
                if _is_floating(value):
                    dino[original] = head, value
            elif name is None:
                unknown.append((original, ""))
            elif name in tensors:
                unknown.append((original, _DUPLICATED))
            elif not _is_floating(value):
                unknown.append((original, f"{_describe_type(value)}, expected a tensor of {_FLOATS}"))
            else:
                tensors[name] = value
                mapped[original] = name

    # The centre of the DINO loss is stored with the head.
    loss = checkpoint.get("dino_loss")
    centre = loss.get("center") if isinstance(loss, dict) else None
    if dino and _is_floating(centre) and centre.ndim == 2 and len(centre) == 1:
        dino["dino_loss.center"] = authors.CENTRE, centre[0]

    # The tensors must be exactly those of a network with the architecture that they imply.
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    try:
        config, heads = authors.read_architecture(shapes, checkpoint.get("args"), shared=shared)
    except ConversionError as error:
        raise ConversionError("\n".join([*_list_keys("unknown keys", unknown), str(error)])) from error
    expected = authors.expected_shapes(config)
    unknown += [(original, "") for original, name in mapped.items() if name not in expected]
    problems = _list_mismatches(shapes, expected, mapped, shared=shared)
    is_ambiguous = any(note == _DUPLICATED for _, note in unknown)
    if problems or is_ambiguous or (unknown and not allow_surplus):
        raise ConversionError("\n".join([*_list_keys("unknown keys", unknown), *problems]))

    dropped |= {original: _SURPLUS for original, _ in unknown}
    mapped = {original: name for original, name in mapped.items() if name in expected}
    tensors = {name: tensors[name] for name in mapped.values()}
    dtypes = {tensor.dtype for tensor in tensors.values()}
    config.architectures = ["MidwayNetwork"]
    config.dtype = dtypes.pop() if len(dtypes) == 1 else None
    return _Plan(config=config, heads=heads, tensors=tensors, mapped=mapped, dropped=dropped, dino=dino)


def _list_mismatches(
    shapes: Mapping[str, Shape], expected: Mapping[str, Shape], mapped: Mapping[str, str], *, shared: bool
) -> list[str]:
    """List the tensors that are missing or have the wrong shape, by the authors' names."""
    missing = [(authors.original_name(name, shared=shared), "") for name in expected if name not in shapes]
    wrong_shapes = [
        (original, f"{shapes[name]}, expected {expected[name]}")
        for original, name in mapped.items()
        if shapes[name] != expected.get(name, shapes[name])
    ]
    return [*_list_keys("missing keys", missing), *_list_keys("keys with the wrong shape", wrong_shapes)]


def _tensor_entries(checkpoint: Any) -> dict[str, dict[Any, Any]]:
    expectation = f"expected a dictionary with the entries {', '.join(authors.TENSOR_ENTRIES)}, or with teacher only"
    if not isinstance(checkpoint, dict):
        raise ConversionError(f"it contains {_describe_type(checkpoint)}; {expectation}")
    entries = {entry: checkpoint[entry] for entry in authors.TENSOR_ENTRIES if entry in checkpoint}
    if list(entries) not in (["teacher"], list(authors.TENSOR_ENTRIES)):
        names = ", ".join(shown(key, 40)[1:-1] for key in list(checkpoint)[:20] if isinstance(key, str))
        raise ConversionError(f"it has the entries {names or '(none)'}; {expectation}")
    for entry, state in entries.items():
        if not isinstance(state, dict):
            raise ConversionError(f"its entry {entry} is {_describe_type(state)}; expected a dictionary of tensors")
    return entries


def _is_floating(value: Any) -> TypeGuard[Tensor]:
    return isinstance(value, Tensor) and value.dtype in DTYPES


def _describe_type(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of {str(value.dtype).removeprefix('torch.')}"
    name = type(value).origin if isinstance(value, Inert) else type(value).__name__
    return f"{'an' if name[:1] in 'aeiou' else 'a'} {shown(name, 120)[1:-1]}"


def _list_keys(title: str, keys: list[tuple[str, str]]) -> list[str]:
    """Format keys and their notes for an error message; keys that differ only in numbers share a line."""
    groups: dict[str, list[str]] = {}
    for key, note in keys:
        groups.setdefault(re.sub(r"\d+", "*", key), []).append(f"{shown(key, 120)[1:-1]} {note}".rstrip())
    lines = [f"{group[0]} (and {len(group) - 1} similar)" if group[1:] else group[0] for group in groups.values()]
    if len(lines) > _MAX_LISTED_LINES:
        lines[_MAX_LISTED_LINES:] = [f"... and {len(lines) - _MAX_LISTED_LINES} more lines"]
    return [f"{title} ({len(keys)}):", *(f"  {line}" for line in lines)] if keys else []


# Writing


def _conversion_record(report: ConversionReport) -> dict[str, Any]:
    heads = {name: {"value": getattr(report.config, name), "from": origin} for name, origin in report.heads.items()}
    return {
        "converter": f"midway_hub {__version__}",
        "source": report.source,
        "heads": heads,
        "parameters": report.parameters,
        "training": report.training,
        "mapped": report.mapped,
        "dropped": report.dropped,
        "sha256": report.tensors,
    } | ({"kept_heads": report.kept_heads} if report.kept_heads else {})


def _preprocessor_config(patch_size: int) -> dict[str, Any]:
    """Return the settings for ImageNet normalisation, as `MidwayImageProcessor` saves them."""
    return {
        "fit": "pad",
        "image_mean": IMAGENET_MEAN,
        "image_processor_type": "MidwayImageProcessor",
        "image_std": IMAGENET_STD,
        "multiple": patch_size,
        "resample": "bicubic",
    }


def _write_tensors(path: Path, tensors: Mapping[str, Tensor], origin: Mapping[str, str | int]) -> dict[str, str]:
    """Write a safetensors file with one tensor at a time in memory, and return the sha256 of each tensor's bytes.

    The safetensors library is not used, because it needs all tensors at once and writes metadata in random order.

    Raises:
        ConversionError: Tensors contain NaN or infinity; the message names them.
    """
    names = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))  # keeps every tensor aligned
    metadata = {
        "converter": f"midway_hub {__version__}",
        "format": "pt",
        "source": str(origin["file"]),
        "source_sha256": str(origin["sha256"]),
    }
    arrays = {name: (DTYPES[tensors[name].dtype], tensors[name].shape, tensors[name].nbytes) for name in names}

    digests = {}
    non_finite = []
    with path.open("wb") as file:
        file.write(safetensors_header(arrays, metadata))
        for name in names:
            tensor = tensors[name].detach().resolve_neg().contiguous()
            if not torch.isfinite(tensor).all():
                non_finite.append(name)
            data = tensor.reshape(-1).view(torch.uint8).numpy()
            digests[name] = hashlib.sha256(data).hexdigest()
            file.write(data)
    if non_finite:
        raise ConversionError(
            f"{len(non_finite)} tensors contain NaN or infinity: {', '.join(non_finite[:20])}. Use another checkpoint"
        )
    return digests


def check_source(source: Path) -> None:
    """Refuse a file to convert that is missing, or that is a device or a pipe."""
    if not source.exists():
        raise FileNotFoundError(f"There is no file {source}. Pass the path of a .pth checkpoint.")
    refuse_irregular(source)


def _check_destination(folder: Path, *, overwrite: bool) -> None:
    """Refuse a folder whose content a conversion would lose."""
    if not os.path.lexists(folder):
        return
    if not folder.is_dir():
        raise ConversionError(f"{folder} exists and is not a folder; choose another destination")
    contents = sorted(path.name for path in folder.iterdir())
    if contents and not overwrite:
        raise ConversionError(
            f"{folder} is not empty ({len(contents)} entries, such as {contents[0]}); choose another destination, or "
            "use --overwrite (overwrite=True in Python) to replace the checkpoint in it"
        )
    if contents and (CONFIG not in contents or any(path.is_dir() for path in folder.iterdir())):
        raise ConversionError(
            f"{folder} will not be overwritten because it does not look like a converted checkpoint (a config.json "
            "and no sub-folders); choose another destination"
        )


@contextmanager
def staged_folder(folder: Path, *, overwrite: bool) -> Iterator[Path]:
    """Yield a hidden folder next to `folder`, which replaces it if the block ends without an error.

    Existing files, such as a README.md, are kept unless they are the checkpoint's weights or the block writes them
    again. A killed run leaves a folder `.NAME.*.partial`, which is never read and can be deleted.
    """
    folder = Path(os.path.realpath(folder))
    _check_destination(folder, overwrite=overwrite)
    try:
        with whole_folder(folder) as staging:
            yield staging
            for path in folder.iterdir() if folder.is_dir() else ():
                is_weights = is_weight_file(path.name) or path.name == HEADS
                if not is_weights and not (staging / path.name).exists():
                    shutil.copy2(path, staging / path.name)
    except OSError as error:
        raise ConversionError(f"conversion into {folder} failed, and nothing was written: {error}") from error
