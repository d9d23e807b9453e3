"""Heads for flow and segmentation. Every module of this package is imported by the registry in `base`."""
