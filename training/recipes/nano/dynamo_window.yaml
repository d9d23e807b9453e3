# Windows have three frames, which are cropped. The transformers have one narrow block each. The target is the moving
# average's mean patch token, so that the loss reaches all patches. The covariance weighs 25 times more.
base: nano/base
description: DynaMo on windows at the size of nano
steps: 6500
method:
  name: dynamo_window
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  base_lr: 2.0e-3
  covariance_weight: 1
  target: ema
  token: pooled
  latent_dim: 8
  inverse: {depth: 1, dim: 48, heads: 2}
  forward_model: {depth: 1, dim: 48, heads: 2}
views: {frames: 3, size: 32, area: [0.05, 0.2]}
