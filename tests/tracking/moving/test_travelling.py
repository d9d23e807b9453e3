"""Which classes count as the background."""

from midway_hub.tracking.moving.travelling import is_scenery


def test_scenery_in_any_spelling():
    assert all(map(is_scenery, ["Road", "TREES", "street_furniture", "sky-other-merged", "Lawn"]))
    assert not any(map(is_scenery, ["Car", "road user", "skis", "other"]))
