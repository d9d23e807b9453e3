"""Helpers for lazily computed sequences."""

from itertools import pairwise

from midway_hub._utils.iterators import with_keys


def test_keys_follow_reading_ahead():
    assert list(with_keys(enumerate("abc"), pairwise)) == [(0, ("a", "b")), (1, ("b", "c"))]


def test_items_are_read_lazily():
    items = enumerate("abc")
    assert next(with_keys(items, lambda values: map(str.upper, values))) == (0, "A")
    assert next(items) == (1, "b")
