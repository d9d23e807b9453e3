"""Encoders: the package's ViT (`vit`), ViTs of other libraries (`external`), convolutional networks (`conv`)."""
