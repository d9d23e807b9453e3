"""Tell a path from a name."""

from midway_hub.hub.sources import as_path as as_path
