# The decoder is narrow and has two blocks. Both frames have the same crop, so that they overlap.
base: nano/base
description: CroCo at the size of nano
steps: 4500
method:
  name: croco
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  base_lr: 4.8e-2             # x 16/256 = 3e-3
  planned: 1
  decoder: {dim: 64, depth: 2, heads: 2}
views: {size: 64, area: [0.18, 0.5], same_box: true}
