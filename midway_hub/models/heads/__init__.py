"""Heads for flow and segmentation. Every module of this package is imported by the registry in `base`."""

from midway_hub._utils.moved import moved_names

IGNORE = 255  # the label of pixels that belong to no class

__getattr__ = moved_names(__name__)
