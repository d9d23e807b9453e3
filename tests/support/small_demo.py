"""The demo on fewer and smaller frames."""


def shrink_demo(patch):
    """Set the demo's sizes with a `MonkeyPatch`."""
    patch.setattr("midway_hub.app.overview.FRAME_SIDE", 96)
    patch.setattr("midway_hub.app.excerpts.PAIRS", 3)
    patch.setattr("midway_hub.app.figures.INPUT_SIDE", 64)
