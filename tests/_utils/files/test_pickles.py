"""Pickles are read as data: tensors and arrays are restored, other objects are placeholders, and no code runs."""

import argparse
import builtins
import contextlib
import datetime
import functools
import io
import os
import pickle
import struct
import subprocess
import sys
import tarfile
import tracemalloc
import zipfile
from collections import Counter, OrderedDict
from collections.abc import Callable
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from midway_hub._utils.files.pickles import (
    ConversionError,
    Inert,
    UnsafePickleError,
    load_checkpoint,
    load_pickle,
    unwrap,
)

BASE = torch.arange(24.0).reshape(4, 6)
TENSORS = {
    "plain": BASE,
    "transposed": BASE.T,
    "slice": BASE[1:3, ::2],
    "scalar": torch.tensor(3.5),
    "empty": torch.empty(0, 4),
    "half": BASE.half(),
    "bfloat16": BASE.bfloat16(),
    "whole": torch.arange(3),
    "unsigned": torch.arange(3).to(torch.uint16),
    "parameter": torch.nn.Parameter(torch.ones(3)),
    "negative": torch._neg_view(BASE),
}


class Calls:
    """An object whose pickle asks to call something."""

    def __init__(self, function: Callable[..., Any], *arguments: Any) -> None:
        self.asked = function, arguments

    def __reduce__(self) -> tuple[Any, ...]:
        return self.asked


def saved(path: Path, value: object, *, archive: bool = True) -> Path:
    torch.save(value, path, _use_new_zipfile_serialization=archive)
    return path


# -- nothing runs ---------------------------------------------------------------------------------------------------

LIVE: dict[str, tuple[Callable[[str], object], str]] = {
    "os.system": (lambda file: Calls(os.system, f"touch {file}"), "posix.system"),
    "subprocess.Popen": (lambda file: Calls(subprocess.Popen, ["touch", file]), "(subprocess|commands).Popen"),
    "eval": (lambda file: Calls(eval, f"open({file!r}, 'w')"), "builtins.eval"),
    "exec": (lambda file: Calls(exec, f"open({file!r}, 'w')"), "builtins.exec"),
    "open": (lambda file: Calls(open, file, "w"), "_io.open"),
    "getattr": (lambda file: Calls(getattr, Calls(builtins.__import__, "os"), "system"), "builtins.__import__"),
    "a partial": (lambda file: functools.partial(open, file, "w"), "functools.partial"),
    "torch.load": (lambda file: Calls(torch.load, file), "torch.serialization.load"),
    "deep in an object": (
        lambda file: argparse.Namespace(a=[{"b": Calls(os.system, f"touch {file}")}]),
        "posix.system",
    ),
}


@pytest.mark.posix
@pytest.mark.parametrize("archive", [True, False])
@pytest.mark.parametrize("attack", LIVE)
def test_code_is_refused_and_not_run(attack: str, archive: bool, tmp_path: Path) -> None:
    make, named = LIVE[attack]
    file = saved(tmp_path / "evil.pth", {"student": make(str(tmp_path / "ran"))}, archive=archive)
    with pytest.raises(UnsafePickleError, match=rf"evil\.pth: the pickle tries to run {named}\. Nothing was run"):
        load_checkpoint(file)
    (tmp_path / "evil.pkl").write_bytes(pickle.dumps(make(str(tmp_path / "ran"))))
    with pytest.raises(UnsafePickleError):
        load_pickle(tmp_path / "evil.pkl")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    "content",
    [
        b"(S'touch RAN'\niposix\nsystem\n.",  # opcode INST
        b"(cposix\nsystem\nS'touch RAN'\no.",  # opcode OBJ
        b"\x80\x04\x8c\x02os\x8c\x0epath.os.system\x93\x8c\x09touch RAN\x85R.",  # a dotted name
        b"cargparse\nNamespace\n)\x81}\x8c\x0c__setstate__cposix\nsystem\nsb\x8c\x09touch RAN\x85b.",
        b"ctorch._utils\n_rebuild_tensor_v2\n}\x8c\x08__call__cposix\nsystem\nsb)R.",
    ],
)
def test_no_opcode_reaches_a_function(content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "evil.pkl").write_bytes(content)
    with contextlib.suppress(ConversionError):  # refused, damaged, or read as data
        load_pickle(tmp_path / "evil.pkl")
    assert [path.name for path in tmp_path.iterdir()] == ["evil.pkl"]


def test_no_module_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "side_effect.py").write_text("class Thing: pass\n")
    monkeypatch.syspath_prepend(tmp_path)
    import side_effect

    thing = side_effect.Thing()
    thing.arch = "vit_small"
    file = saved(tmp_path / "a.pth", thing)
    del sys.modules["side_effect"]
    found = load_checkpoint(file)
    assert (type(found).origin, unwrap(found)) == ("side_effect.Thing", {"arch": "vit_small"})
    assert "side_effect" not in sys.modules


# -- what is read ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("archive", [True, False])
def test_tensors_match_torch_load(archive: bool, tmp_path: Path) -> None:
    found = load_checkpoint(saved(tmp_path / "a.pth", TENSORS, archive=archive))
    for name, tensor in TENSORS.items():
        assert found[name].dtype == tensor.dtype
        assert torch.equal(found[name], tensor.detach()), name


def test_legacy_tar_format_is_read(tmp_path: Path) -> None:
    class Pickler(pickle.Pickler):
        def persistent_id(self, value: object) -> str | None:
            return "7" if isinstance(value, torch.Tensor) else None

    def stored(*values: object, tail: bytes = b"") -> bytes:
        return b"".join(pickle.dumps(value, 2) for value in values) + tail

    content = io.BytesIO()
    Pickler(content, 2).dump({"weight": torch.ones(1), "epoch": 3})
    numbers = struct.pack("<q6f", 6, *range(6))
    members = {
        "storages": stored(1, (1, "cpu", torch.FloatStorage), tail=numbers) + stored([]),
        "tensors": stored(1, (7, 1, torch.FloatTensor), tail=struct.pack("<ii5q", 2, 0, 2, 3, 3, 1, 0)),
        "pickle": content.getvalue(),
    }
    with tarfile.open(tmp_path / "old.pth", "w") as tar:
        for name, data in members.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    found = load_checkpoint(tmp_path / "old.pth")
    assert found["epoch"] == 3
    assert torch.equal(found["weight"], torch.arange(6.0).reshape(2, 3))


def test_large_file_is_memory_mapped(tmp_path: Path) -> None:
    file = saved(tmp_path / "a.pth", {"a": torch.full((1 << 24,), 7.0)})
    tracemalloc.start()
    try:
        tensor = load_checkpoint(file)["a"]
        assert tensor[-1] == 7
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


ARRAYS = {
    "frames": np.arange(72, dtype=np.uint8).reshape(2, 3, 4, 3),
    "columns first": np.asfortranarray(np.arange(12.0).reshape(3, 4)),
    "big endian": np.arange(5, dtype=">i4"),
    "texts": np.array([b"12", b"123"]),
    "objects": np.array([b"one", b"three"], dtype=object),
    "number": np.float64(0.5),
}


@pytest.mark.parametrize("protocol", range(6))
@pytest.mark.parametrize("home", [b"numpy.core", b"numpy._core"])
def test_arrays_of_any_protocol_and_version(tmp_path: Path, protocol: int, home: bytes) -> None:
    content = pickle.dumps(ARRAYS, protocol)
    if protocol < 4:  # where names have no length
        content = content.replace(b"numpy._core", b"numpy.core").replace(b"numpy.core", home)
    (tmp_path / "arrays.pkl").write_bytes(content)
    found = load_pickle(tmp_path / "arrays.pkl")
    for name, expected in ARRAYS.items():
        np.testing.assert_array_equal(found[name], expected, strict=name != "big endian")


def test_pickle_cannot_modify_numpy_dtypes(tmp_path: Path) -> None:
    (tmp_path / "a.pkl").write_bytes(b"cnumpy\ndtype\n(S'f8'\ntR(I3\nS'>'\nNNNI-1\nI-1\nI0\ntb.")
    with contextlib.suppress(ConversionError):
        load_pickle(tmp_path / "a.pkl")
    assert np.dtype("f8").byteorder == "="


class Slotted:
    __slots__ = ("arch",)
    arch: str


class Settings(dict):
    pass


@pytest.mark.parametrize("protocol", range(6))
def test_unwrap_returns_the_contents(protocol: int, tmp_path: Path) -> None:
    slotted = Slotted()
    slotted.arch = "vit_small"
    for value in (argparse.Namespace(arch="vit_small"), Settings(arch="vit_small"), slotted):
        if protocol < 2 and value is slotted:
            continue  # Python itself refuses to pickle slots there
        (tmp_path / "a.pkl").write_bytes(pickle.dumps(value, protocol))
        assert unwrap(load_pickle(tmp_path / "a.pkl")) == {"arch": "vit_small"}


@pytest.mark.parametrize("archive", [True, False])
def test_common_library_values_are_accepted(archive: bool, tmp_path: Path) -> None:
    inert = (PurePosixPath("/a"), bytearray(b"b"), 1j, range(3), type(None), int | str, list[int], Counter("a"))
    value = {
        "inert": (*inert, datetime.date(2026, 1, 1), torch.device("cpu"), torch.Size([1, 2])),
        "plain": [1, -(1 << 70), 1.5, True, None, "ä", b"bytes", {1}, OrderedDict(a=[()]), torch.float16],
    }
    found = load_checkpoint(saved(tmp_path / "a.pth", value, archive=archive))
    assert found["plain"] == value["plain"]
    assert all(isinstance(item, Inert) for item in found["inert"])


def test_cyclic_object_terminates(tmp_path: Path) -> None:
    (tmp_path / "a.pkl").write_bytes(b"\x80\x02comegaconf\nAnyNode\n)\x81q\x00}X\x04\x00\x00\x00_valh\x00sb.")
    assert unwrap(load_pickle(tmp_path / "a.pkl")) is None


# -- damage, and files that are something else ------------------------------------------------------------------------


def test_file_without_checksums_is_read(tmp_path: Path) -> None:
    torch.serialization.set_crc32_options(False)
    try:
        saved(tmp_path / "a.pth", {"a": torch.ones(3)})
    finally:
        torch.serialization.set_crc32_options(True)
    assert torch.equal(load_checkpoint(tmp_path / "a.pth")["a"], torch.ones(3))


def test_checksum_detects_a_damaged_tensor(tmp_path: Path) -> None:
    file = saved(tmp_path / "a.pth", {"a": torch.full((100,), 7.0)})
    content = bytearray(file.read_bytes())
    content[content.index(struct.pack("<f", 7.0) * 100) + 9] ^= 1
    file.write_bytes(content)
    with pytest.raises(ConversionError, match=r"damaged \(Bad CRC-32 for file '.*data/0'\)\. Download the file again"):
        load_checkpoint(file)


def test_damaged_memo_index_takes_no_memory(tmp_path: Path) -> None:
    (tmp_path / "a.pkl").write_bytes(pickle.EMPTY_LIST + pickle.LONG_BINPUT + struct.pack("<I", 2**26) + pickle.STOP)
    tracemalloc.start()
    try:
        assert load_pickle(tmp_path / "a.pkl") == []
        assert tracemalloc.get_traced_memory()[1] < 2**24
    finally:
        tracemalloc.stop()


def test_random_damage_raises_only_conversion_errors(tmp_path: Path) -> None:
    value = {"a": torch.ones(3), "n": argparse.Namespace(arch="vit_small"), "l": [np.float64(1), np.arange(3)]}
    data = pickle.dumps({**value, "a": None}, 2)
    generator = np.random.RandomState(0)
    for _ in range(1000):
        damaged = bytearray(data)
        for position in generator.randint(0, len(data), size=3):
            damaged[position] = generator.randint(256)
        (tmp_path / "a.pkl").write_bytes(damaged)
        with contextlib.suppress(ConversionError):
            load_pickle(tmp_path / "a.pkl")


def script() -> bytes:
    """Return an archive with the record that marks TorchScript, which torch no longer writes."""
    buffer = io.BytesIO()
    torch.save({}, buffer)
    with zipfile.ZipFile(buffer, "a") as archive:
        archive.writestr("archive/constants.pkl", pickle.dumps(()))
    return buffer.getvalue()


def archive() -> bytes:
    buffer = io.BytesIO()
    torch.save({"a": torch.ones(2)}, buffer)
    return buffer.getvalue()


def other_archive() -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as made:
        made.writestr("a.txt", b"a")
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("make", "refusal"),
    [
        (lambda: b"", r"is empty \(0 bytes\)"),
        (lambda: b"not a checkpoint\n", r"damaged.*PyTorch"),
        (lambda: b"\n<!DOCTYPE html><html>404</html>", "web page"),
        (lambda: b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "git lfs pull"),
        (lambda: archive()[:-40], "is truncated or damaged"),
        (lambda: archive()[:60], "is truncated or damaged"),
        (other_archive, r"damaged.*PyTorch"),
        (script, "is a TorchScript program"),
    ],
)
@pytest.mark.filterwarnings("ignore:`torch.jit:FutureWarning")
def test_other_file_types_are_identified(make: Callable[[], bytes], refusal: str, tmp_path: Path) -> None:
    (tmp_path / "a.pth").write_bytes(make())
    with pytest.raises(ConversionError, match=refusal) as caught:
        load_checkpoint(tmp_path / "a.pth")
    assert str(tmp_path / "a.pth") in str(caught.value)


def test_safetensors_and_folders_are_identified(tmp_path: Path) -> None:
    save_file({"a": torch.ones(2)}, tmp_path / "a.pth")
    with pytest.raises(ConversionError, match="needs no conversion"):
        load_checkpoint(tmp_path / "a.pth")
    with pytest.raises(ConversionError, match="is a folder"):
        load_checkpoint(tmp_path)
