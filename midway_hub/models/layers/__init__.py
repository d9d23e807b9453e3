"""Layers and operations that encoders, dynamics and heads are built from."""

from midway_hub._utils.moved import moved_names

__getattr__ = moved_names(__name__)
