"""How a card shows the overrides of a chain."""

from midway_hub.training.runs.chain_overrides import shown_override


def test_shown_override_hides_paths_and_keeps_classes():
    classes = "segmentation.data.options.classes=[/m/01g317, /m/0k4j]"
    assert shown_override(classes) == classes
    assert shown_override("data.options.classes=/home/jane/names.txt") == "data.options.classes=PATH/names.txt"
    assert shown_override("data.parts=[{root: /home/jane/chairs}]") == "data.parts=[{root: PATH/chairs}]"
