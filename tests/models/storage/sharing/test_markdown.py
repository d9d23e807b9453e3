"""Names and values that users chose are rendered literally in model cards."""

import json
from html import escape

import pytest
from markdown_it import MarkdownIt

from midway_hub.models.storage.sharing.cards import made_from, write_model_card
from midway_hub.models.storage.sharing.markdown import markdown_block, markdown_code, markdown_table, markdown_text

RENDERER = MarkdownIt().enable(["table", "strikethrough"])
NAMES = ["<b>car</b>", "![x](y.png)", "*a* _b_ __c__", "a`b", "``", "a|b", "~~a~~", "&amp;", "back\\", "# a", "a_b"]


def as_html(text):
    return escape(text, quote=False)


@pytest.mark.parametrize("name", NAMES)
def test_text_and_code_are_rendered_literally(name):
    assert RENDERER.render(markdown_text(name)) == f"<p>{as_html(name)}</p>\n"
    assert RENDERER.render(markdown_code(name)) == f"<p><code>{as_html(name)}</code></p>\n"


@pytest.mark.parametrize("name", NAMES)
def test_table_cells_are_rendered_literally(name):
    html = RENDERER.render(markdown_table(("text", "list", "code"), [(name, [name, "b"], markdown_code(name))]))
    text = as_html(name)
    assert f"<td>{text}</td>\n<td>{text}, b</td>\n<td><code>{text}</code></td>" in html


def test_line_breaks_and_fences_stay_inside():
    assert RENDERER.render(markdown_text("a\r\n\n# b")) == "<p>a   # b</p>\n"
    assert RENDERER.render(markdown_block("a\n```\n# b")) == "<pre><code>a\n```\n# b\n</code></pre>\n"


def test_card_escapes_markup_in_names(tmp_path):
    config = {"model_type": "midway", "levels": "`<i>a", "encoder": {"source": "timm:`<i>b"}}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "conversion.json").write_text(json.dumps({"source": {"file": "`<i>c.pth", "sha256": "0"}}))
    html = RENDERER.render(write_model_card(tmp_path).read_text() + "\n" + made_from("`<i>d", "<i>e", "<i>f"))
    assert "<i>" not in html
    assert all(f"&lt;i&gt;{letter}" in html for letter in "abcdef")
