# DynaMo as Midway is compared with it, small: dynamics of one token per frame beside DINO.
base: small/worlds
description: DynaMo with the DINO objective, minutes on two CPU cores
method:
  name: dynamo
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  warmup_epochs: 1
  teacher_momentum: 0.99      # low, so that the teacher catches up within 400 steps
  weight_decay_end: 0.1
  drop_path: 0.0
  num_latents: 4
  latent_dim: 48
  inverse: {depth: 2, dim: 48, heads: 2}
  forward_model: {depth: 2, dim: 96, heads: 4}
  head: {hidden: 192, bottleneck: 48, prototypes: 512}
views: {global_size: 48, local_size: 24, local_count: 3, initial_area: null, dense_size: 64, dense_area: [0.6, 1.0]}
