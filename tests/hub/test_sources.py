"""Resolving local folders and files, and checking safetensors headers."""

import json
import os
import re
import struct
from pathlib import Path

import pytest
from hub_files import CONFIG, TINY, WEIGHTS, safetensors_bytes, sharded, write

from midway_hub.checkpoints import resolve
from midway_hub.hub import CorruptWeightsError
from midway_hub.hub.weight_files import read_header

# -- safetensors files ----------------------------------------------------------------------------------------------


def test_valid_file_returns_its_metadata(tmp_path: Path) -> None:
    write(tmp_path, {"a.safetensors": safetensors_bytes(metadata={"format": "pt"})})
    assert read_header(tmp_path / "a.safetensors").metadata == {"format": "pt"}


TWO = {
    "a": {"dtype": "F32", "shape": [4], "data_offsets": [0, 16]},
    "b": {"dtype": "F16", "shape": [2], "data_offsets": [16, 20]},
}


def of_header(header: object, data: int = 20) -> bytes:
    raw = header if isinstance(header, bytes) else json.dumps(header).encode()
    return struct.pack("<Q", len(raw)) + raw + bytes(data)


def test_header_gives_shapes_and_dtypes(tmp_path: Path) -> None:
    write(tmp_path, {"a.safetensors": of_header(TWO)})
    header = read_header(tmp_path / "a.safetensors")
    assert (header.shapes, header.dtypes) == ({"a": (4,), "b": (2,)}, {"a": "F32", "b": "F16"})


DAMAGED = {
    "truncated": safetensors_bytes()[:-100],
    "cut in its header": safetensors_bytes()[:20],
    "too long": safetensors_bytes() + b"xx",
    "empty": b"",
    "a web page": b"<!DOCTYPE html><html>not found</html>",
    "zeros": b"\0" * 64,
    "no JSON": of_header(b"{not json", 0),
    "a list": of_header([1, 2], 0),
    "deeply nested": of_header(b'{"a": ' + b"[" * 50_000 + b"]" * 50_000 + b"}"),
    "overlapping": of_header({**TWO, "b": {**TWO["b"], "data_offsets": [12, 16]}}),
    "another size than its shape": of_header({**TWO, "a": {**TWO["a"], "shape": [3]}}),
    "a shape beyond all numbers": of_header({**TWO, "a": {**TWO["a"], "shape": [1 << 62] * 16}}),
    "an unknown precision": of_header({**TWO, "a": {**TWO["a"], "dtype": "F99"}}),
    "metadata of numbers": of_header({"__metadata__": {"format": 3}, **TWO}),
}


@pytest.mark.parametrize("damage", DAMAGED)
def test_damaged_file_error_gives_its_size(tmp_path: Path, damage: str) -> None:
    data = DAMAGED[damage]
    folder = write(tmp_path / "net", {"config.json": CONFIG, WEIGHTS: data})
    said = rf"model\.safetensors \({len(data)} bytes\).*damaged.*not modified"
    with pytest.raises(CorruptWeightsError, match=said):
        resolve(folder)
    assert (folder / WEIGHTS).read_bytes() == data


@pytest.mark.parametrize("text", [b"{", b"[1]", b"\xff", b"[" * 50_000])
def test_damaged_json_is_reported(tmp_path: Path, text: bytes) -> None:
    config = write(tmp_path / "config", {**TINY, "config.json": text})
    with pytest.raises(CorruptWeightsError, match=r"config\.json is damaged: .*was not modified"):
        resolve(config)
    with pytest.raises(CorruptWeightsError, match=r"index\.json is damaged"):
        resolve(write(tmp_path / "index", {**sharded(), "model.safetensors.index.json": text}))


# -- what is no file -----------------------------------------------------------------------------------------------


@pytest.mark.posix
@pytest.mark.parametrize("name", [WEIGHTS, "config.json", "model.safetensors.index.json"])
def test_pipe_inside_checkpoint_is_refused(tmp_path: Path, name: str) -> None:
    folder = write(tmp_path / "net", {file: data for file, data in sharded().items() if file != name})
    os.mkfifo(folder / name)
    with pytest.raises(OSError, match=rf"{re.escape(name)} is a named pipe \(FIFO\); expected a regular file"):
        resolve(folder)


@pytest.mark.posix
@pytest.mark.parametrize("name", ["best.safetensors", "best.pth", "config.json"])
def test_pipe_as_checkpoint_is_refused(tmp_path: Path, name: str) -> None:
    os.mkfifo(tmp_path / name)
    path = (
        tmp_path / name
        if name != "config.json"
        else write(tmp_path, {"a.safetensors": TINY[WEIGHTS]}) / "a.safetensors"
    )
    with pytest.raises(OSError, match="named pipe"):
        resolve(path)


@pytest.mark.posix
def test_device_as_checkpoint_is_refused(tmp_path: Path) -> None:
    (tmp_path / "best.safetensors").symlink_to("/dev/zero")
    with pytest.raises(OSError, match=r"device.*regular file"):
        resolve(tmp_path / "best.safetensors")


def test_git_lfs_pointer_is_recognised(tmp_path: Path) -> None:
    write(tmp_path, {"a.safetensors": b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 5\n"})
    with pytest.raises(CorruptWeightsError, match="git lfs pull"):
        read_header(tmp_path / "a.safetensors")


# -- the user's own folders and files -------------------------------------------------------------------------------


def test_folder_resolves_to_itself(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", TINY)
    resolved = resolve(folder, cache_dir=tmp_path / "cache")
    assert (resolved.directory, resolved.name, resolved.commit) == (folder, str(folder), None)
    assert resolved.source == f"directory {folder}"
    assert list(resolved.sha256) == [WEIGHTS]


def test_folder_shadows_a_registered_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "midway_vits_bdd100k", TINY)
    monkeypatch.chdir(tmp_path)
    assert resolve("midway_vits_bdd100k", cache_dir=tmp_path / "cache").source == "directory midway_vits_bdd100k"


def test_folder_shadows_a_repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write(tmp_path / "org" / "tiny", TINY)
    monkeypatch.chdir(tmp_path)
    assert resolve("org/tiny", cache_dir=tmp_path / "cache").source == f"directory {Path('org/tiny')}"


@pytest.mark.parametrize("name", [".", "./net", "../net", "~/no/such", "/no/such", "a/b/c", "net/", "a\\b", "C:/net"])
def test_missing_path_is_file_not_found(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    if name == ".":
        with pytest.raises(FileNotFoundError, match=r"has no config\.json"):
            resolve(name)
        return
    with pytest.raises(FileNotFoundError, match="no file"):
        resolve(name)


@pytest.mark.parametrize("name", ["net.safetensors", "net.pth", "runs/net.bin"])
def test_checkpoint_extension_implies_a_path(name: str) -> None:
    with pytest.raises(FileNotFoundError, match="no file"):
        resolve(name)


def test_path_object_is_never_a_name() -> None:
    with pytest.raises(FileNotFoundError, match=r"no file.*midway_vits_bdd100k"):
        resolve(Path("midway_vits_bdd100k"))


def test_missing_path_names_the_missing_component(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError, match=f"runs was not found in {re.escape(str(tmp_path))}"):
        resolve(tmp_path / "runs" / "net")


def test_missing_release_suggests_registry_name() -> None:
    with pytest.raises(FileNotFoundError, match="'midway_vitb_bdd100k'"):
        resolve("midway-bdd-vit-b-ep300.pth")


def test_folder_without_config_lists_its_contents(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {WEIGHTS: TINY[WEIGHTS]})
    with pytest.raises(FileNotFoundError, match=r"has no config\.json.*It contains: model\.safetensors"):
        resolve(folder)


def test_folder_with_pickle_suggests_convert(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"config.json": CONFIG, "epoch.pth": b"x"})
    with pytest.raises(FileNotFoundError, match=r"midway-hub convert .*epoch\.pth -o OUT"):
        resolve(folder)


def test_other_safetensors_file_is_suggested(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"config.json": CONFIG, "best.safetensors": TINY[WEIGHTS]})
    with pytest.raises(FileNotFoundError, match=r"pass that file: .*best\.safetensors"):
        resolve(folder)


def test_damaged_user_file_is_not_modified(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"config.json": CONFIG, WEIGHTS: TINY[WEIGHTS][:-9]})
    with pytest.raises(CorruptWeightsError, match=r"truncated.*was not modified"):
        resolve(folder)
    assert (folder / WEIGHTS).read_bytes() == TINY[WEIGHTS][:-9]


def test_damaged_config_is_reported(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {**TINY, "config.json": b'{"model_type": '})
    with pytest.raises(CorruptWeightsError, match=r"config\.json is damaged: line 1, column 16"):
        resolve(folder)


def test_other_model_folder_is_refused(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {**TINY, "config.json": b'{"model_type": "bert"}'})
    with pytest.raises(ValueError, match=f"model of type 'bert'.*'transformers:{folder}'"):
        resolve(folder)


def test_missing_shard_is_named(tmp_path: Path) -> None:
    name = "model-00002-of-00003.safetensors"
    folder = write(tmp_path / "net", sharded(without=name))
    with pytest.raises(FileNotFoundError, match=f"missing 1 of 3 shards: {name}"):
        resolve(folder)


def test_index_cannot_leave_its_folder(tmp_path: Path) -> None:
    index = json.dumps({"weight_map": {"w": "../../secret.safetensors"}}).encode()
    folder = write(tmp_path / "net", {"config.json": CONFIG, "model.safetensors.index.json": index})
    with pytest.raises(CorruptWeightsError, match=r"safetensors.*same folder"):
        resolve(folder)


def test_file_next_to_config_loads_directly(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", TINY)
    resolved = resolve(folder / WEIGHTS, cache_dir=tmp_path / "cache")
    assert resolved.directory == folder
    assert resolved.source.startswith("file ")


def test_renamed_file_gets_the_standard_name(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"config.json": CONFIG, "best.safetensors": safetensors_bytes(7)})
    resolved = resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    assert (resolved.directory / WEIGHTS).read_bytes() == safetensors_bytes(7)
    assert json.loads((resolved.directory / "config.json").read_bytes()) == json.loads(CONFIG)
    assert resolved.directory.is_relative_to(tmp_path / "cache")


def test_rewritten_file_is_up_to_date(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"config.json": CONFIG, "best.safetensors": safetensors_bytes(7)})
    before = resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    write(folder, {"new": safetensors_bytes(8)})
    (folder / "new").replace(folder / "best.safetensors")
    after = resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    assert (after.directory / WEIGHTS).read_bytes() == safetensors_bytes(8)
    assert after.sha256 != before.sha256


def test_copy_is_updated_without_symlinks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*args: object, **kwargs: object) -> None:
        raise OSError("no links here")

    monkeypatch.setattr("os.symlink", refuse)
    folder = write(tmp_path / "net", {"config.json": CONFIG, "best.safetensors": safetensors_bytes(7)})
    resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    write(folder, {"best.safetensors": safetensors_bytes(8)})
    resolved = resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    assert not (resolved.directory / WEIGHTS).is_symlink()
    assert (resolved.directory / WEIGHTS).read_bytes() == safetensors_bytes(8)


def test_file_loads_with_read_only_cache(tmp_path: Path) -> None:
    data = safetensors_bytes()
    folder = write(tmp_path / "net", {"best.safetensors": data, "config.json": CONFIG})
    (tmp_path / "file").write_bytes(b"where a folder would have to be")  # refused to root, too
    first, again = (resolve(folder / "best.safetensors", cache_dir=tmp_path / "file" / "cache") for _ in range(2))
    assert first.directory == again.directory
    assert (first.directory / WEIGHTS).read_bytes() == data
    assert json.loads((first.directory / "config.json").read_bytes()) == json.loads(CONFIG)


def test_staged_file_needs_no_writing(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", {"best.safetensors": safetensors_bytes(), "config.json": CONFIG})
    before = resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache")
    before.directory.chmod(0o555)
    try:
        assert resolve(folder / "best.safetensors", cache_dir=tmp_path / "cache") == before
    finally:
        before.directory.chmod(0o755)


def test_file_without_config_is_explained(tmp_path: Path) -> None:
    write(tmp_path, {"best.safetensors": safetensors_bytes()})
    with pytest.raises(FileNotFoundError, match=r"no config\.json"):
        resolve(tmp_path / "best.safetensors")


def test_pickle_suggests_convert(tmp_path: Path) -> None:
    write(tmp_path, {"epoch.pth": b"x"})
    with pytest.raises(ValueError, match=r"midway-hub convert .*epoch\.pth -o OUT"):
        resolve(tmp_path / "epoch.pth")


def test_single_shard_suggests_its_folder(tmp_path: Path) -> None:
    folder = write(tmp_path / "net", sharded())
    with pytest.raises(ValueError, match="one of several shards"):
        resolve(folder / "model-00002-of-00003.safetensors")


def test_other_file_type_is_refused(tmp_path: Path) -> None:
    write(tmp_path, {"notes.txt": b"x"})
    with pytest.raises(ValueError, match=r"not a \.safetensors file"):
        resolve(tmp_path / "notes.txt")


def test_local_path_has_no_revision(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"revision='v1'.*Hub"):
        resolve(write(tmp_path / "net", TINY), revision="v1")


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("", "Expected a name or a path, got ''"),
        ("midway_vits_bdd", "Did you mean 'midway_vits_bdd100k'"),
        ("org/repo@", "ends in '@' without a revision"),
        ("https://huggingface.co/org/repo", "is a URL"),
        ("org/--repo..x", "not a valid Hub repository id"),
    ],
)
def test_invalid_name_is_refused(name: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        resolve(name)


def test_conflicting_revisions_are_refused() -> None:
    with pytest.raises(ValueError, match="'v1' in 'org/repo@v1' and revision='v2'"):
        resolve("org/repo@v1", revision="v2")


def test_non_string_name_is_refused() -> None:
    with pytest.raises(TypeError, match="got int"):
        resolve(3)  # type: ignore[arg-type]
