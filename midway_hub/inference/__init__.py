"""One inference path for Python, the commands and the web app: clip -> `predict` -> stream of results -> writer.

The top-level functions are in `functions`, and the jobs over many files in `jobs`.
"""

from midway_hub.inference.feature_files import read_metadata

__all__ = ["read_metadata"]
