# DynaMo itself, small: windows of whole frames, no augmentation.
base: small/worlds
description: the original DynaMo on windows of 4 frames, minutes on two CPU cores
method:
  name: dynamo_window
  base_lr: 1.0e-3
  warmup_epochs: 1
  latent_dim: 16
  inverse: {depth: 2, dim: 48, heads: 2}
  forward_model: {depth: 2, dim: 48, heads: 2}
views: {frames: 4, size: 64}
