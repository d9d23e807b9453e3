# The head is small, and each frame has one global and one local view, in nano's colours. The teacher follows faster.
base: nano/base
description: DINO at the size of nano
steps: 6000
method:
  name: dino
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  weight_decay_end: 0.02
  teacher_momentum: 0.99
  drop_path: 0.0
  freeze_last_layer_epochs: 0
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
  base_lr: 9.6e-3             # x 16/256 = 6e-4
  min_lr: 1.0e-5
views:
  initial_area: [0.05, 0.2]
  global_count: 1
  global_size: 32
  local_count: 1
  local_size: 16
  local_area: [0.1, 0.4]
  jitter: [0.4, 0.4, 0.4, 0]
  grayscale_probability: 0
  global_1: {blur: 0, solarize: 0}
  local: {blur: 0, solarize: 0}
