"""Write, verify and read packs: videos converted to a format that is many times cheaper to read.

The reader, `source`, is not imported here: it needs torch, which would take every packing worker seconds to import.
"""

from midway_hub.training.data.packs.layout import PackError, PackSettings
from midway_hub.training.data.packs.packing import PackReport, forecast, pack

__all__ = [
    "PackError",
    "PackReport",
    "PackSettings",
    "forecast",
    "pack",
]
