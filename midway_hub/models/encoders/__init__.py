"""Encoders: the package's ViT (`vit`), ViTs of other libraries (`external`), convolutional networks (`conv`)."""

from midway_hub._utils.moved import moved_names

__getattr__ = moved_names(__name__)
