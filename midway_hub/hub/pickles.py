"""Pickles read as data: their tensors and arrays are real, all else that they name is inert, and nothing is run.

`torch.load(weights_only=True)` refuses objects of classes that it does not know, such as the recipes in checkpoints.
"""

from __future__ import annotations

import pickle
import re
import sys
import warnings
import zipfile
from collections import OrderedDict
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

import numpy as np
import torch
from torch.serialization import StorageType

from midway_hub.media.files import refuse_irregular, shown

_FETCH_AGAIN = "Download the file again and compare its size and checksum with the published ones."


class ConversionError(ValueError):
    """A checkpoint cannot be converted; the message says what was seen, what was wanted and what to do."""


class UnsafePickleError(ConversionError):
    """A pickle asks to run something. It was refused, and nothing was run."""


class _Named(type):
    """A class or function that a pickle names. Calling it runs nothing: it is refused, or gives an `Inert`."""

    origin = ""

    def __call__(cls, *arguments: Any, **keywords: Any) -> Any:
        if not _HARMLESS.fullmatch(cls.origin):
            raise UnsafePickleError(
                f"the pickle tries to run {shown(cls.origin, 120)[1:-1]}. Nothing was run. A checkpoint has no need "
                "to run code: do not open this file with other tools, and download it again from a source that you "
                "trust"
            )
        return cls.__new__(cls, *arguments, **keywords)  # type: ignore[arg-type]


class Inert(metaclass=_Named):
    """What a pickle says of an object whose class is not imported: what it was made of, its state (its attributes,
    mostly), and what it holds as a mapping, sequence or set."""

    arguments: tuple[Any, ...]
    state: Any
    items: dict[Any, Any]
    elements: list[Any]
    dump_patches = False  # which torch asks of the modules in its oldest files

    def __new__(cls, *arguments: Any, **keywords: Any) -> Inert:
        self = super().__new__(cls)
        self.arguments, self.state, self.items, self.elements = arguments, None, {}, []
        return self

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.items[key] = value

    def __repr__(self) -> str:
        return f"<{type(self).origin}>"

    def append(self, element: Any) -> None:
        """Take an element, as lists and sets do."""
        self.elements.append(element)

    add = append


# Constructors of plain values: files that hold them are harmless.
_HARMLESS = re.compile(
    r"builtins\.(bytearray|complex|x?range|slice|type|reduce)|(collections|datetime|decimal|fractions|uuid)\.\w+"
    r"|pathlib(\._local)?\.\w*Path|operator\.(getitem|or_)|functools\.reduce|types\.GenericAlias|torch\.(device|Size)"
)


def _reconstructed(kind: Any, base: Any, state: Any) -> Any:
    """Make an object as the first pickle protocols do: of its class, and of what a built-in base class sees of it."""
    made = kind.__new__(kind)
    if isinstance(state, dict):
        made.items.update(state)
    elif isinstance(state, list | tuple | set):
        made.elements.extend(state)
    return made


_REAL: dict[str, Callable[..., Any]] = {
    "collections.OrderedDict": OrderedDict,
    "collections.defaultdict": lambda *_: OrderedDict(),
    "builtins.set": set,
    "builtins.frozenset": frozenset,
    "copyreg._reconstructor": _reconstructed,
    "_codecs.encode": lambda text, *_: text.encode("latin-1"),
    "numpy.dtype": lambda text, *_: np.dtype(str(text), copy=True),  # type: ignore[call-overload]
    "numpy.multiarray._reconstruct": lambda *_: np.empty(0, np.uint8),  # its shape, type and content follow
    "numpy.multiarray.scalar": lambda dtype, content: np.frombuffer(content, dtype)[0],
    "numpy.numeric._frombuffer": lambda held, dtype, shape, order: np.frombuffer(held, dtype).reshape(
        shape, order=order
    ),
    "torch._utils._rebuild_parameter": lambda tensor, *_: tensor,
    "torch._utils._rebuild_parameter_with_state": lambda tensor, *_: tensor,
    "torch._utils._rebuild_tensor": torch._utils._rebuild_tensor,
    "torch._utils._rebuild_tensor_v2": torch._utils._rebuild_tensor_v2,
    "torch._utils._rebuild_tensor_v3": torch._utils._rebuild_tensor_v3,
}
_PYTHON_2 = {"__builtin__": "builtins", "copy_reg": "copyreg", "_operator": "operator"}


class Unpickler(pickle._Unpickler):
    """Python's own, in which no name leads to anything but what `_REAL` lists.

    Not the one in C, whose memo is an array: a single damaged index has it clear gigabytes of memory.
    """

    def find_class(self, module: str, name: str) -> Any:
        """Return what stands for a class or function; nothing is imported."""
        module = _PYTHON_2.get(module, module)
        real = _REAL.get(f"{re.sub(r'^numpy._?core.', 'numpy.', module)}.{name}")
        if real is not None:
            return real if isinstance(real, type) else lambda *arguments: real(*arguments)  # one that may be changed
        if module == "torch" and isinstance(getattr(torch, name, None), torch.dtype):
            return getattr(torch, name)
        if module in ("torch", "torch.storage") and name.endswith("Storage"):
            return StorageType("ByteStorage" if name == "UntypedStorage" else name)
        return _Named(name.rpartition(".")[2] or "_", (Inert,), {"origin": f"{module}.{name}"})


def load(file: IO[bytes], **options: Any) -> Any:
    """Read a pickle; with `Unpickler`, this is what torch wants of a module for pickles."""
    return Unpickler(file, **options).load()


def load_pickle(path: Path) -> Any:
    """Read a pickle of any protocol, with objects of all but built-in classes, tensors and arrays as `Inert`.

    A ConversionError says that it is damaged, an UnsafePickleError what it asks to run.
    """
    refuse_irregular(path)
    with path.open("rb") as file:
        return _plainly(path, lambda: load(file, encoding="latin1"))


def load_checkpoint(path: Path) -> Any:
    """Read a file of `torch.save` of any version of torch, onto the CPU; numbers of newer ones stay on the disk.

    Returns and raises as `load_pickle` does.
    """
    is_archive = _is_archive(path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about the sources of modules
        return _plainly(
            path, lambda: torch.load(path, "cpu", sys.modules[__name__], weights_only=False, mmap=is_archive)
        )


def unwrap(value: Any) -> Any:
    """Return what an object holds: an OmegaConf node's content, a dict's or list's items, or the object's attributes.

    A dictionary, list or scalar comes back; of an `Inert` that holds none of these, None. Only the outermost layer
    changes.
    """
    for _ in range(8):  # an optional OmegaConf node may hold a node; a hand-made one may hold itself
        if isinstance(value, np.generic):
            return value.item()
        if not isinstance(value, Inert):
            return value
        state = value.state
        if isinstance(state, tuple) and len(state) == 2:
            state = {**(state[0] or {}), **(state[1] or {})}  # attributes, and those kept in slots
        if type(value).origin.startswith("omegaconf.") and isinstance(state, dict):
            value = state.get("_content", state.get("_val"))
        else:
            value = value.items or value.elements or state
    return None


def _plainly(path: Path, read: Callable[[], Any]) -> Any:
    try:
        return read()
    except ConversionError as error:
        raise type(error)(f"{path}: {error}") from error
    except Exception as error:  # pickle and torch raise all kinds of errors for damaged files
        why = (str(error).splitlines() or [type(error).__name__])[0]
        raise ConversionError(
            f"{path} is damaged or is not a PyTorch checkpoint: {shown(why, 200)}. {_FETCH_AGAIN}"
        ) from error


def _is_archive(path: Path) -> bool:
    """Tell the files of torch 1.6 and later, which are checked for damage here, from older ones; refuse all others."""
    if path.is_dir():
        raise ConversionError(f"{path} is a folder; pass the .pth file itself")
    with path.open("rb") as file:
        head = file.read(512)
        if head.startswith(b"PK\x03\x04"):
            _check_records(path, file)
            return True
    text = head.lstrip().lower()
    if not head:
        seen = "is empty (0 bytes)"
    elif text.startswith((b"<!doctype", b"<html", b"<?xml")):
        seen = "is a web page (probably the error page of a failed download)"
    elif text.startswith(b"version https://git-lfs"):
        seen = "is a Git LFS pointer (run `git lfs pull` to get the file)"
    elif head[8:9] == b"{" and head[6:8] == b"\0\0":
        raise ConversionError(f"{path} is a safetensors file and needs no conversion; load it directly")
    else:
        return False
    raise ConversionError(f"{path} {seen}; expected a file written by torch.save. {_FETCH_AGAIN}")


def _check_records(path: Path, file: IO[bytes]) -> None:
    """Compare every record with its checksum, which torch does not do for numbers that stay on the disk."""
    try:
        with zipfile.ZipFile(file) as archive:
            if any(name.endswith("/constants.pkl") for name in archive.namelist()):
                raise ConversionError(f"{path} is a TorchScript program; expected a checkpoint written by torch.save")
            for info in archive.infolist():
                with archive.open(info) as record:
                    while info.CRC and record.read(1 << 20):  # torch.serialization.set_crc32_options(False) writes 0
                        pass
    except (zipfile.BadZipFile, EOFError, ValueError, NotImplementedError, RuntimeError) as error:
        if isinstance(error, ConversionError):
            raise
        raise ConversionError(f"{path} is truncated or damaged ({error}). {_FETCH_AGAIN}") from error
