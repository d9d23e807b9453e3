"""Read pickles as data, without running code: tensors and arrays are restored, other objects become placeholders.

`torch.load(weights_only=True)` is not enough: it refuses objects of unknown classes, such as a checkpoint's recipe.
"""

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

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.messages import shown

_DOWNLOAD_ADVICE = "Download the file again and compare its size and checksum with the published ones."


class ConversionError(ValueError):
    """A checkpoint cannot be converted."""


class UnsafePickleError(ConversionError):
    """A pickle tries to run code. It was refused, and nothing was run."""


class _InertType(type):
    """Stands in for a class or function that a pickle names. Calling it raises an error or returns an `Inert`."""

    origin = ""
    refuses_calls = True

    def __call__(cls, *arguments: Any, **keywords: Any) -> Any:
        if cls.refuses_calls and not _HARMLESS.fullmatch(cls.origin):
            raise UnsafePickleError(
                f"the pickle tries to run {shown(cls.origin, 120)[1:-1]}. Nothing was run. A checkpoint has no need "
                "to run code: do not open this file with other tools, and download it again from a source that you "
                "trust"
            )
        return cls.__new__(cls, *arguments, **keywords)  # type: ignore[arg-type]


class Inert(metaclass=_InertType):
    """A placeholder for a pickled object whose class is not imported.

    Attributes:
        arguments: The arguments of its constructor.
        state: Its pickled state, usually its attributes.
        items: Its contents, if it is a mapping.
        elements: Its contents, if it is a sequence or set.
    """

    arguments: tuple[Any, ...]
    state: Any
    items: dict[Any, Any]
    elements: list[Any]
    dump_patches = False  # torch reads this attribute of the modules in its oldest file format

    def __new__(cls, *arguments: Any, **keywords: Any) -> Inert:
        self = super().__new__(cls)
        self.arguments = arguments
        self.state = None
        self.items = {}
        self.elements = []
        return self

    def __setstate__(self, state: Any) -> None:
        self.state = state

    def __setitem__(self, key: Any, value: Any) -> None:
        self.items[key] = value

    def __repr__(self) -> str:
        return f"<{type(self).origin}>"

    def append(self, element: Any) -> None:
        """Add an element; the unpickler calls this for lists and sets."""
        self.elements.append(element)

    add = append


# Constructors of plain values. Calling one gives an `Inert` instead of an error.
_HARMLESS = re.compile(
    r"builtins\.(bytearray|complex|x?range|slice|type|reduce)|(collections|datetime|decimal|fractions|uuid)\.\w+"
    r"|pathlib(\._local)?\.\w*Path|operator\.(getitem|or_)|functools\.reduce|types\.GenericAlias|torch\.(device|Size)"
)


def _reconstruct(kind: Any, base: Any, state: Any) -> Any:
    """Replace `copyreg._reconstructor` of the oldest protocols; `state` is the value of a built-in base class."""
    instance = kind.__new__(kind)
    if isinstance(state, dict):
        instance.items.update(state)
    elif isinstance(state, list | tuple | set):
        instance.elements.extend(state)
    return instance


_ALLOWED: dict[str, Callable[..., Any]] = {
    "collections.OrderedDict": OrderedDict,
    "collections.defaultdict": lambda *_: OrderedDict(),
    "builtins.set": set,
    "builtins.frozenset": frozenset,
    "copyreg._reconstructor": _reconstruct,
    "_codecs.encode": lambda text, *_: text.encode("latin-1"),
    "numpy.dtype": lambda text, *_: np.dtype(str(text), copy=True),  # type: ignore[call-overload]
    "numpy.multiarray._reconstruct": lambda *_: np.empty(0, np.uint8),  # its shape, type and content follow
    "numpy.multiarray.scalar": lambda dtype, content: np.frombuffer(content, dtype)[0],
    "numpy.numeric._frombuffer": lambda buffer, dtype, shape, order: np.frombuffer(buffer, dtype).reshape(
        shape, order=order
    ),
    "torch._utils._rebuild_parameter": lambda tensor, *_: tensor,
    "torch._utils._rebuild_parameter_with_state": lambda tensor, *_: tensor,
    "torch._utils._rebuild_tensor": torch._utils._rebuild_tensor,
    "torch._utils._rebuild_tensor_v2": torch._utils._rebuild_tensor_v2,
    "torch._utils._rebuild_tensor_v3": torch._utils._rebuild_tensor_v3,
}
_MODULE_ALIASES = {"__builtin__": "builtins", "copy_reg": "copyreg", "_operator": "operator"}


class Unpickler(pickle._Unpickler):
    """An unpickler that can call only the functions in `_ALLOWED`.

    It extends the pure Python one. The C unpickler's memo is an array, so one damaged index makes it clear gigabytes.
    """

    refuses_calls = True  # of anything but the constructors of plain values

    def find_class(self, module: str, name: str) -> Any:
        """Return the substitute for a class or function, without importing anything."""
        module = _MODULE_ALIASES.get(module, module)
        real = _ALLOWED.get(f"{re.sub(r'^numpy._?core.', 'numpy.', module)}.{name}")
        if real is not None:
            # Functions are wrapped, because a pickle can set attributes of what it is given.
            return real if isinstance(real, type) else lambda *arguments: real(*arguments)
        if module == "torch" and isinstance(getattr(torch, name, None), torch.dtype):
            return getattr(torch, name)
        if module in ("torch", "torch.storage") and name.endswith("Storage"):
            return StorageType("ByteStorage" if name == "UntypedStorage" else name)
        attributes = {"origin": f"{module}.{name}", "refuses_calls": self.refuses_calls}
        return _InertType(name.rpartition(".")[2] or "_", (Inert,), attributes)


def load(file: IO[bytes], **options: Any) -> Any:
    """Read a pickle. With this and `Unpickler`, this module can be the `pickle_module` of `torch.load`."""
    return Unpickler(file, **options).load()


def load_pickle(path: Path) -> Any:
    """Read a pickle of any protocol. Objects other than built-in values, tensors and arrays become `Inert`.

    Raises:
        ConversionError: The file is damaged.
        UnsafePickleError: It tries to run code.
    """
    refuse_irregular(path)
    with path.open("rb") as file:
        return read_or_explain(path, lambda: load(file, encoding="latin1"))


def load_checkpoint(path: Path) -> Any:
    """Read a `torch.save` file of any torch version onto the CPU; tensors in the zip format are memory-mapped.

    The result and the errors are as for `load_pickle`.
    """
    is_zip = is_archive(path)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about the source code of pickled modules
        return read_or_explain(
            path, lambda: torch.load(path, "cpu", sys.modules[__name__], weights_only=False, mmap=is_zip)
        )


def unwrap(value: Any) -> Any:
    """Return the contents of an `Inert`: an OmegaConf node's value, a container's items, or an object's attributes.

    The result is a dictionary, list or scalar, or None for an `Inert` without contents. Nested values stay wrapped.
    """
    for _ in range(8):  # an optional OmegaConf node may contain a node; a crafted one may contain itself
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


def read_or_explain(path: Path, read: Callable[[], Any]) -> Any:
    """Call `read`, and turn any error into a ConversionError that names the file."""
    try:
        return read()
    except ConversionError as error:
        raise type(error)(f"{path}: {error}") from error
    except Exception as error:  # pickle and torch raise all kinds of errors for damaged files
        reason = (str(error).splitlines() or [type(error).__name__])[0]
        raise ConversionError(
            f"{path} is damaged or is not a PyTorch checkpoint: {shown(reason, 200)}. {_DOWNLOAD_ADVICE}"
        ) from error


def is_archive(path: Path) -> bool:
    """Return whether a file has the zip format of torch 1.6 and later, rather than the older one.

    Raises:
        ConversionError: The archive is damaged, or the file is recognisably something else, such as a web page.
    """
    if path.is_dir():
        raise ConversionError(f"{path} is a folder; pass the .pth file itself")
    with path.open("rb") as file:
        head = file.read(512)
        if head.startswith(b"PK\x03\x04"):
            _check_records(path, file)
            return True
    text = head.lstrip().lower()
    if not head:
        problem = "is empty (0 bytes)"
    elif text.startswith((b"<!doctype", b"<html", b"<?xml")):
        problem = "is a web page (probably the error page of a failed download)"
    elif text.startswith(b"version https://git-lfs"):
        problem = "is a Git LFS pointer (run `git lfs pull` to get the file)"
    elif head[8:9] == b"{" and head[6:8] == b"\0\0":
        raise ConversionError(f"{path} is a safetensors file and needs no conversion; load it directly")
    else:
        return False
    raise ConversionError(f"{path} {problem}; expected a file written by torch.save. {_DOWNLOAD_ADVICE}")


def _check_records(path: Path, file: IO[bytes]) -> None:
    """Verify every record's checksum, which torch does not do for memory-mapped tensors."""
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
        raise ConversionError(f"{path} is truncated or damaged ({error}). {_DOWNLOAD_ADVICE}") from error
