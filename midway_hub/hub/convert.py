"""Convert the authors' released checkpoints to safetensors: every key accounted for, written whole or not at all."""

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

from midway_hub._version import __version__
from midway_hub.config import MidwayConfig
from midway_hub.hub import authors
from midway_hub.hub.pickles import ConversionError, Inert, UnsafePickleError, load_checkpoint
from midway_hub.hub.weight_files import CONFIG, CONVERSION, HEADS, PREPROCESSOR, WEIGHTS
from midway_hub.media.files import refuse_irregular, safetensors_header, shown, whole_file, whole_folder, write_json
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

__all__ = ["ConversionError", "ConversionReport", "UnsafePickleError", "convert_checkpoint"]

logger = logging.getLogger("midway_hub")

DTYPES = {torch.float64: "F64", torch.float32: "F32", torch.float16: "F16", torch.bfloat16: "BF16"}
"""What is converted, as safetensors calls it."""
_FLOATS = ", ".join(str(dtype).removeprefix("torch.") for dtype in DTYPES)
_MOST_LISTED = 40


@dataclass(frozen=True)
class ConversionReport:
    """What a conversion did. All but the time it took is also in the converted folder's `conversion.json`."""

    config: MidwayConfig  # the architecture
    mapped: dict[str, str]  # our key by the authors', with its entry (`student.module.backbone.cls_token`)
    dropped: dict[str, str]  # reason by the authors' key or entry, for everything that was left out on purpose
    heads: dict[str, str]  # where each head count comes from, by its name in `config`
    parameters: dict[str, int]  # counts: `encoder` (one network), `dynamics` (trained ones only), `stored` (all)
    tensors: dict[str, str]  # sha256 of each tensor's bytes, by our key
    source: dict[str, str | int]  # name, sha256 and size in bytes of the checkpoint: `file`, `sha256`, `bytes`
    training: dict[str, Any]  # what the checkpoint says of its batch, rate, processes and length (`read_training`)
    seconds: float  # time that the conversion took
    kept_heads: dict[str, str] = field(default_factory=dict)  # name in `heads.safetensors` by the authors' key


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

    Nothing in the checkpoint is run or imported. Every tensor in it is either converted or one of those that are left
    out on purpose (the DINO head and training state). Tensors keep their dtype. A file that holds the teacher alone
    becomes an encoder without dynamics. The folder appears whole or not at all; equal input gives equal bytes.

    Args:
        out_dir: Folder for `config.json`, `preprocessor_config.json`, `model.safetensors` and `conversion.json`. It
            must be empty or not exist.
        overwrite: Replace a converted checkpoint in `out_dir`; files there that are not rewritten stay, old weights
            do not.
        keep_heads: Write the DINO head and the centre of its answers, too, into `heads.safetensors`, for pretraining
            that continues from there.

    Raises:
        UnsafePickleError: The checkpoint asks to run something; the message names it, and nothing was run.
        ConversionError: The file is not a checkpoint or damaged, its keys or shapes are not those of a Midway Network,
            a tensor holds NaN or infinity, `out_dir` cannot be written, or there is no DINO head to keep.
    """
    started = time.perf_counter()
    source, folder = Path(source_pth).expanduser(), Path(out_dir).expanduser()
    if not source.exists():
        raise FileNotFoundError(f"There is no file {source}. Pass the path of a .pth checkpoint.")
    refuse_irregular(source)
    _check_destination(folder, overwrite=overwrite)
    checkpoint = load_checkpoint(source)
    plan = _planned(source, checkpoint)
    dino = dict(plan.dino.values()) if keep_heads else {}
    if keep_heads and not dino:
        raise ConversionError(f"{source} has no DINO head to keep; convert it without keep_heads (--keep-heads)")
    origin = _origin(source, (*plan.tensors.values(), *dino.values()))
    sizes = {name: tensor.numel() for name, tensor in plan.tensors.items()}
    parts = {
        "encoder": [size for name, size in sizes.items() if name.startswith("student.")],
        "dynamics": [size for name, size in sizes.items() if name.startswith("dynamics.") and authors.is_trained(name)],
        "stored": list(sizes.values()),
    }
    with _published(folder, overwrite=overwrite) as staging:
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
            kept_heads={theirs: name for theirs, (name, _) in plan.dino.items()} if dino else {},
        )
        plan.config.save_pretrained(staging)
        write_json(staging / PREPROCESSOR, _preprocessor(plan.config.patch_size))
        write_json(staging / CONVERSION, _record(report))
    logger.info("converted %s: %d tensors in %.1f s", source, len(tensors), report.seconds)
    return report


def convert_heads(source_pth: str | os.PathLike[str], folder: Path) -> Path | None:
    """Write the DINO head of a checkpoint of the authors into `heads.safetensors` beside its network, which was
    converted without it; None where it has none. Errors are those of `convert_checkpoint`."""
    source = Path(source_pth)
    dino = dict(_planned(source, load_checkpoint(source)).dino.values())
    if not dino:
        return None
    with whole_file(folder / HEADS) as partial:
        _write_tensors(partial, dino, _origin(source, dino.values()))
    return folder / HEADS


def _origin(source: Path, tensors: Iterable[Tensor]) -> dict[str, str | int]:
    """Say which file it is, and refuse one whose tensors share their storages to claim more numbers than it holds."""
    size = source.stat().st_size
    if sum(tensor.nbytes for tensor in tensors) > size:
        raise ConversionError(
            f"{source} is smaller than its tensors require: they share storage. Download the file again"
        )
    with source.open("rb") as file:
        return {"file": source.name, "sha256": hashlib.file_digest(file, "sha256").hexdigest(), "bytes": size}


# Accounting for every key


def _planned(source: Path, checkpoint: Any) -> _Plan:
    """Account for every entry and key of a checkpoint, or list all that cannot be accounted for."""
    try:
        return _plan(checkpoint)
    except ConversionError as error:
        raise ConversionError(f"{source} cannot be converted: {error}") from error


def _plan(checkpoint: Any) -> _Plan:
    entries = _tensor_entries(checkpoint)
    shared = list(entries) == ["teacher"]
    dropped = {entry: reason for entry, reason in authors.TRAINING_STATE.items() if entry in checkpoint}
    unknown = [(str(entry), "entry") for entry in checkpoint if entry not in (*entries, *dropped)]
    tensors: dict[str, Tensor] = {}
    mapped: dict[str, str] = {}
    dino: dict[str, tuple[str, Tensor]] = {}
    for entry, key, value in ((entry, key, value) for entry, state in entries.items() for key, value in state.items()):
        theirs, bare = f"{entry}.{key}", str(key).removeprefix("module.")
        name, head = authors.our_name(entry, bare, shared=shared), authors.head_name(entry, bare)
        if head is not None:
            dropped[theirs] = "DINO projection head, used in pretraining only"
            if _is_floating(value):
                dino[theirs] = head, value
        elif name is None:
            unknown.append((theirs, ""))
        elif name in tensors:
            unknown.append((theirs, "duplicated, with and without `module.`"))
        elif not _is_floating(value):
            unknown.append((theirs, f"{_kind(value)}, expected a tensor of {_FLOATS}"))
        else:
            tensors[name], mapped[theirs] = value, name
    loss = checkpoint.get("dino_loss")
    centre = loss.get("center") if isinstance(loss, dict) else None
    if dino and _is_floating(centre) and centre.ndim == 2 and len(centre) == 1:
        dino["dino_loss.center"] = authors.CENTRE, centre[0]
    config, heads = _check(tensors, mapped, unknown, checkpoint.get("args"), shared)
    return _Plan(config, heads, tensors, mapped, dropped, dino)


def _check(
    tensors: Mapping[str, Tensor], mapped: Mapping[str, str], unknown: list[tuple[str, str]], args: Any, shared: bool
) -> tuple[MidwayConfig, dict[str, str]]:
    """Read the architecture and check that the tensors are exactly those of a network of that architecture."""
    shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
    try:
        config, heads = authors.read_architecture(shapes, args, shared=shared)
    except ConversionError as error:
        raise ConversionError("\n".join([*_listing("unknown keys", unknown), str(error)])) from error
    wanted = authors.expected_shapes(config)
    extra = [(theirs, "") for theirs, name in mapped.items() if name not in wanted]
    missing = [(authors.their_name(name, shared=shared), "") for name in wanted if name not in shapes]
    wrong = [
        (theirs, f"{shapes[name]}, expected {wanted[name]}")
        for theirs, name in mapped.items()
        if shapes[name] != wanted.get(name, shapes[name])
    ]
    problems = [
        *_listing("unknown keys", unknown + extra),
        *_listing("missing keys", missing),
        *_listing("keys with the wrong shape", wrong),
    ]
    if problems:
        raise ConversionError("\n".join(problems))
    dtypes = {tensor.dtype for tensor in tensors.values()}
    config.architectures = ["MidwayNetwork"]
    config.dtype = dtypes.pop() if len(dtypes) == 1 else None
    return config, heads


def _tensor_entries(checkpoint: Any) -> dict[str, dict[Any, Any]]:
    wanted = f"expected a dictionary with the entries {', '.join(authors.TENSOR_ENTRIES)}, or with teacher only"
    if not isinstance(checkpoint, dict):
        raise ConversionError(f"it contains {_kind(checkpoint)}; {wanted}")
    entries = {entry: checkpoint[entry] for entry in authors.TENSOR_ENTRIES if entry in checkpoint}
    if list(entries) not in (["teacher"], list(authors.TENSOR_ENTRIES)):
        seen = ", ".join(shown(key, 40)[1:-1] for key in list(checkpoint)[:20] if isinstance(key, str))
        raise ConversionError(f"it has the entries {seen or '(none)'}; {wanted}")
    for entry, state in entries.items():
        if not isinstance(state, dict):
            raise ConversionError(f"its entry {entry} is {_kind(state)}; expected a dictionary of tensors")
    return entries


def _is_floating(value: Any) -> TypeGuard[Tensor]:
    return isinstance(value, Tensor) and value.dtype in DTYPES


def _kind(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of {str(value.dtype).removeprefix('torch.')}"
    name = type(value).origin if isinstance(value, Inert) else type(value).__name__
    return f"{'an' if name[:1] in 'aeiou' else 'a'} {shown(name, 120)[1:-1]}"


def _listing(what: str, keys: list[tuple[str, str]]) -> list[str]:
    """List keys and a note on each; those that differ in block numbers only share a line."""
    groups: dict[str, list[str]] = {}
    for key, note in keys:
        groups.setdefault(re.sub(r"\d+", "*", key), []).append(f"{shown(key, 120)[1:-1]} {note}".rstrip())
    lines = [f"{same[0]} (and {len(same) - 1} similar)" if same[1:] else same[0] for same in groups.values()]
    if len(lines) > _MOST_LISTED:
        lines[_MOST_LISTED:] = [f"... and {len(lines) - _MOST_LISTED} more lines"]
    return [f"{what} ({len(keys)}):", *(f"  {line}" for line in lines)] if keys else []


# Writing


def _record(report: ConversionReport) -> dict[str, Any]:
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


def _preprocessor(patch_size: int) -> dict[str, Any]:
    """Preprocessing with ImageNet's normalisation, as `MidwayImageProcessor` writes it."""
    return {
        "fit": "pad",
        "image_mean": IMAGENET_MEAN,
        "image_processor_type": "MidwayImageProcessor",
        "image_std": IMAGENET_STD,
        "multiple": patch_size,
        "resample": "bicubic",
    }


def _write_tensors(path: Path, tensors: Mapping[str, Tensor], origin: Mapping[str, str | int]) -> dict[str, str]:
    """Write a safetensors file, holding one tensor at a time in memory, and return the sha256 of each one's bytes.

    The safetensors library writes metadata in random order and wants all tensors at once; equal input gives equal bytes
    here. A ConversionError names all tensors that hold NaN or infinity.
    """
    names = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))  # keeps every tensor aligned
    metadata = {
        "converter": f"midway_hub {__version__}",
        "format": "pt",
        "source": str(origin["file"]),
        "source_sha256": str(origin["sha256"]),
    }
    arrays = {name: (DTYPES[tensors[name].dtype], tensors[name].shape, tensors[name].nbytes) for name in names}
    digests, broken = {}, []
    with path.open("wb") as file:
        file.write(safetensors_header(arrays, metadata))
        for name in names:
            tensor = tensors[name].detach().resolve_neg().contiguous()
            if not torch.isfinite(tensor).all():
                broken.append(name)
            data = tensor.reshape(-1).view(torch.uint8).numpy()
            digests[name] = hashlib.sha256(data).hexdigest()
            file.write(data)
    if broken:
        raise ConversionError(
            f"{len(broken)} tensors contain NaN or infinity: {', '.join(broken[:20])}. Use another checkpoint"
        )
    return digests


def _check_destination(folder: Path, *, overwrite: bool) -> None:
    """Refuse a folder whose content a conversion would lose."""
    if not os.path.lexists(folder):
        return
    if not folder.is_dir():
        raise ConversionError(f"{folder} exists and is not a folder; choose another destination")
    held = sorted(path.name for path in folder.iterdir())
    if held and not overwrite:
        raise ConversionError(
            f"{folder} is not empty ({len(held)} entries, such as {held[0]}); choose another destination, or use "
            "--overwrite (overwrite=True in Python) to replace the checkpoint in it"
        )
    if held and (CONFIG not in held or any(path.is_dir() for path in folder.iterdir())):
        raise ConversionError(
            f"{folder} will not be overwritten because it does not look like a converted checkpoint (a config.json "
            "and no sub-folders); choose another destination"
        )


@contextmanager
def _published(folder: Path, *, overwrite: bool) -> Iterator[Path]:
    """Yield a hidden folder beside `folder` that takes its place when the block ends without an error.

    Of a checkpoint that is there, weights and what the block writes again are replaced; other files, such as a
    README.md, stay. What a killed run leaves (`.NAME.*.partial`) is never read and may be deleted.
    """
    folder = Path(os.path.realpath(folder))
    _check_destination(folder, overwrite=overwrite)
    try:
        with whole_folder(folder) as staging:
            yield staging
            for path in folder.iterdir() if folder.is_dir() else ():
                is_weights = path.name.endswith((".safetensors", ".safetensors.index.json"))
                if not is_weights and not (staging / path.name).exists():
                    shutil.copy2(path, staging / path.name)
    except OSError as error:
        raise ConversionError(f"conversion into {folder} failed, and nothing was written: {error}") from error
