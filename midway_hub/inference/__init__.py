"""One inference path for Python, the commands and the web app: clip -> `predict` -> stream of results -> writer.

Each task has a module with its options, its top-level function and its `predict`.
"""

from midway_hub.inference.feature_files import read_metadata

__all__ = ["read_metadata"]
