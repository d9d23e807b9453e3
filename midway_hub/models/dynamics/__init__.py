"""Dynamics between two frames: the paper's (`attention`), their narrow form (`projected`), and warping (`warp`)."""

from midway_hub._utils.moved import moved_names

__getattr__ = moved_names(__name__)
