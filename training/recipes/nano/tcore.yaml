# The head is small, and the views are small, overlap much, and have nano's colours. For so short a run, there is no
# KoLeo and no layer-wise decay, the teacher is sharper, and the layer scale is 1: at 1e-5, the blocks stay off.
base: nano/base
description: T-CoRe at the size of nano
steps: 3500
method:
  name: tcore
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
  base_lr: 8.0e-3             # x sqrt(16/1024) = 1e-3
  min_lr: 1.0e-5
  teacher_temperature: 0.03
  temperature_epochs: 0
  koleo_weight: 0
  matching_heads: 3
  matching_scale: 1
  layer_decay: 1
  patch_embed_scale: 1
model: {layer_scale: 1, num_registers: 0}
views:
  jitter: [0.4, 0.4, 0.4, 0]
  grayscale_probability: 0
  global_size: 32
  local_size: 16
  local_count: 1
  global_area: [0.4, 1.0]
  local_area: [0.15, 0.4]
  global_1: {blur: 0, solarize: 0}
  global_2: {blur: 0, solarize: 0}
  local: {blur: 0, solarize: 0}
