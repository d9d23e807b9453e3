"""Write, verify and read packs: videos converted to a format that is many times cheaper to read."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from midway_hub.training.data.packs.forecast import Forecast
from midway_hub.training.data.packs.layout import PackError, PackSettings
from midway_hub.training.data.packs.packing import PackReport, forecast, pack

if TYPE_CHECKING:
    from midway_hub.training.data.packs.source import PackSource, VerifyReport, verify

__all__ = [
    "Forecast",
    "PackError",
    "PackReport",
    "PackSettings",
    "PackSource",
    "VerifyReport",
    "forecast",
    "pack",
    "verify",
]


def __getattr__(name: str) -> Any:
    """Import the reader on first use: it needs torch, which would take every packing worker seconds to import."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.source"), name)
