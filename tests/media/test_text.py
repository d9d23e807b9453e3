"""Text files in the encodings that editors use."""

import pytest

from midway_hub.media.text import read_lines


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252"])
def test_western_text(tmp_path, encoding):
    (tmp_path / "classes.txt").write_bytes("café\r\nété\r\nStraße".encode(encoding))
    assert read_lines(tmp_path / "classes.txt") == ["café", "été", "Straße"]


@pytest.mark.parametrize(("text", "encoding"), [("фон\nдорога", "cp1251"), ("背景\n道路", "gbk")])
def test_other_code_page_is_refused(tmp_path, text, encoding):
    (tmp_path / "classes.txt").write_text(text, encoding=encoding)
    with pytest.raises(ValueError, match=r"classes\.txt.*UTF-8"):
        read_lines(tmp_path / "classes.txt")
