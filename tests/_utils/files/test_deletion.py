"""Only what this package wrote is deleted."""

import pytest

from midway_hub._utils.files.atomic import remove_partials
from midway_hub._utils.files.deletion import delete_files, delete_tree


def create(root, *names):
    files = [root / name for name in names]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    return files


def test_only_empty_folders_are_removed(tmp_path):
    own, mine, outside = create(tmp_path, "flow/a/own.npy", "flow/b/mine.npy", "flow/../outside.npy")
    delete_files(tmp_path / "flow", [own, outside])
    assert (own.parent.exists(), mine.exists(), outside.exists()) == (False, True, True)
    delete_files(tmp_path / "flow", [mine])
    assert not (tmp_path / "flow").exists()


@pytest.mark.parametrize("name", ["frames", ".git", ".config.old", "cache/../frames"])
def test_other_trees_are_refused(tmp_path, name):
    (file,) = create(tmp_path, f"{name}/mine")
    with pytest.raises(ValueError, match=file.parent.name):
        delete_tree(file.parent, own_root=tmp_path / "cache")
    assert file.exists()


@pytest.mark.parametrize("name", [".export.0a1b2c3d.partial", "cache/frames"])
def test_own_trees_are_deleted(tmp_path, name):
    (file,) = create(tmp_path, f"{name}/own")
    delete_tree(file.parent, own_root=tmp_path / "cache")
    assert not file.parent.exists()


def test_similar_names_are_not_partial_files(tmp_path):
    files = create(tmp_path, ".notes.partially_done", ".results.partial.csv")
    remove_partials(tmp_path)
    assert all(file.exists() for file in files)
