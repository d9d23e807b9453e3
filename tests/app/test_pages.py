"""What pages are laid out from."""

from markupsafe import Markup

from midway_hub.app.pages import JINJA, table


def test_text_is_escaped_and_markup_is_not():
    assert JINJA.from_string("{{ text }}{{ body }}").render(text="<b>", body=Markup("<b>")) == "&lt;b&gt;<b>"
    assert "<td>&lt;b&gt;, 2</td>" in table(("name", "value"), [("a", ["<b>", 2])])


def test_table_without_rows_is_empty():
    assert not table(("name",), [])
