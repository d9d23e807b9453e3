"""The one place that states the version."""

__version__ = "0.10.0"

UPGRADE_ADVICE = f"If a release of midway_hub after {__version__} saved it, upgrade the package."
