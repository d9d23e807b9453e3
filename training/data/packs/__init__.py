"""Write, verify and read packs: videos converted to a format that is many times cheaper to read."""

from midway_hub.training.data.packs.forecast import Forecast
from midway_hub.training.data.packs.layout import PackError, PackSettings
from midway_hub.training.data.packs.packing import PackProgress, PackReport, forecast, pack
from midway_hub.training.data.packs.source import PackSource, VerifyReport, verify

__all__ = [
    "Forecast",
    "PackError",
    "PackProgress",
    "PackReport",
    "PackSettings",
    "PackSource",
    "VerifyReport",
    "forecast",
    "pack",
    "verify",
]
