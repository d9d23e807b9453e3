# nano with larger frames, a larger encoder, two levels and more steps:
#   pretrain nano_long data.path=VIDEOS
base: nano
description: a larger nano with two levels; about three hours on one CPU core
steps: 6000
method:
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  min_lr: 1.0e-5
  dynamics_lr_scale: 4
  weight_decay: 0.05
  weight_decay_end: 0.05
  head: {hidden: 256, bottleneck: 64, prototypes: 1024}
model:
  image_size: 96
  embed_dim: 128
  depth: 4
  num_heads: 2
  levels: [2, 1]
  projection_dim: 46
  motion_dim: 64              # projection_dim + position_dim
views: {global_size: 48, local_size: 24, dense_size: 96, dense_shift: 24}
validation: {every_steps: 1000}
