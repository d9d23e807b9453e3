# The decoder is one narrow block. Both frames have the same small crop, so that they overlap. They are further apart
# than in nano, so that copying is harder.
base: nano/base
description: CroCo at the size of nano
steps: 8500
method:
  name: croco
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  base_lr: 3.2e-2             # x 16/256 = 2e-3
  planned: 1
  decoder: {dim: 64, depth: 1, heads: 2}
data:
  gap: {seconds: [0.4, 1.4]}
views: {size: 32, area: [0.1, 0.4], same_box: true}
