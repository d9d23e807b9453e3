"""Flushing a file leaves its bytes as they are."""

import os

import pytest

from midway_hub._utils.files.atomic import sync


@pytest.mark.portable
def test_last_byte_is_kept(tmp_path):
    (tmp_path / "labels").write_bytes(b"\x1a\x1a")  # in text mode, Windows deletes this end-of-file character
    sync(tmp_path / "labels")
    assert (tmp_path / "labels").read_bytes() == b"\x1a\x1a"


def test_opens_in_binary_mode(tmp_path, monkeypatch):
    binary = getattr(os, "O_BINARY", 1 << 30)
    real_open = os.open
    modes = []

    def record_mode(path, flags):
        modes.append(flags & binary)
        return real_open(path, flags & ~binary)

    (tmp_path / "labels").touch()
    with monkeypatch.context() as patch:
        patch.setattr(os, "O_BINARY", binary, raising=False)
        patch.setattr(os, "open", record_mode)
        sync(tmp_path / "labels")
    assert modes == [binary]
