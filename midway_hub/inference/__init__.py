"""One inference path for Python, the commands and the web app: clip -> function -> stream of results -> writer.

Each task has a module with its options and its top-level function.
"""

from midway_hub.inference.core.array_files import read_metadata

__all__ = ["read_metadata"]
