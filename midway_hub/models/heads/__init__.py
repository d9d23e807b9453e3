"""Heads for flow and segmentation. Every module of this package is imported by the registry in `base`."""

IGNORE = 255  # the label of pixels that belong to no class
