"""Dynamics between two frames: the paper's (`attention`), and warping ones for a frozen encoder (`warp`)."""

from midway_hub._moved import moved_names

__getattr__ = moved_names(__name__)
