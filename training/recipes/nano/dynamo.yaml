# The DINO loss is that of nano/dino. The dynamics are narrow and shallow, and their latents are a bottleneck.
base: nano/base
description: DynaMo with DINO's loss at the size of nano
steps: 4000
method:
  name: dynamo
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
  num_latents: 4
  latent_dim: 16
  inverse: {depth: 1, dim: 48, heads: 2}
  forward_model: {depth: 2, dim: 48, heads: 2}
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
  dense_size: 32
  dense_area: [0.18, 0.5]
