# The motion encoder has one block, and the head is small. The frames are cropped, because whole frames of 32 pixels
# would show no detail. They are further apart and the teacher is slower, or else the features lose their spread.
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
  base_lr: 1.0e-3
  teacher_momentum: 0.9995
  planned: 1
  motion: {depth: 1, heads: 3}
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
data:
  gap: {seconds: [0.6, 1.6]}
views: {size: 32, area: [0.05, 0.2]}
