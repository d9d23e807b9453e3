"""Finding absolute paths in texts that others wrote."""

import pytest

from midway_hub._utils.files.redaction import with_relative_paths, without_folders

PRIVATE = "jane doe"


def test_with_relative_paths(tmp_path):
    net = tmp_path / PRIVATE / "net"
    data = {str(net): [f"directory {net}", "owner/name", "https://host/a/b", "car / bus", 1]}
    expected = {"../net": ["directory ../net", "owner/name", "https://host/a/b", "car / bus", 1]}
    assert with_relative_paths(data, tmp_path / PRIVATE / "out") == expected


def test_without_folders(tmp_path):
    folder = tmp_path / PRIVATE / "my project"
    folder.mkdir(parents=True)
    assert without_folders(f"from {folder / 'a'}, {folder / 'b'} and 1/2") == "from PATH/a, PATH/b and 1/2"
    assert without_folders(["data.path=/gone/jane/a", r"C:\Users\jane\a", "~/b/a"]) == ["data.path=PATH/a"] + 2 * [
        "PATH/a"
    ]
    for text in ("owner/name", "https://host/a/b", "frames / s", "./a/b"):
        assert without_folders(text) == text


@pytest.mark.parametrize("name", ["/m/01g317", "/g/11b6/x person", "car (/m/0k4j)"])
def test_class_names_are_kept(tmp_path, name):
    net = tmp_path / PRIVATE / "net"
    net.mkdir(parents=True)
    data = {name: f"0 is {name!r} in {net}"}
    assert without_folders(data, keep=[name]) == {name: f"0 is {name!r} in PATH/net"}
    assert with_relative_paths(data, net.parent, keep=[name]) == {name: f"0 is {name!r} in ./net"}


def test_class_name_does_not_keep_a_longer_path():
    assert without_folders("/home/jane/a", keep=["/", "/home", "/home/jane"]) == "PATH/a"
