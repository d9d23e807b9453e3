# Clips have two frames and two objects. The head is small, and the views are small and have nano's colours.
base: nano/base
description: DoRA at the size of nano
steps: 5000
method:
  name: dora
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
  objects: 2
  sinkhorn_iterations: 5
views:
  jitter: [0.4, 0.4, 0.4, 0]
  grayscale_probability: 0
  frames: 2
  clip_size: null
  clip_area: [0.05, 0.3]
  global_size: 32
  local_size: 16
  local_count: 1
  global_blur: 0
  local_blur: 0
