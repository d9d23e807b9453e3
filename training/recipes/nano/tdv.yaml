# The motion encoder has one block and the full learning rate, and the head is small. The frames are cropped, because
# whole frames of 32 pixels would show no detail.
base: nano/base
description: TDV at the size of nano
steps: 7500
method:
  name: tdv
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  base_lr: 5.0e-4
  planned: 1
  motion: {depth: 1, heads: 3, lr_scale: 1}
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
views: {size: 32, area: [0.05, 0.2]}
