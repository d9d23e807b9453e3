# Midway, small.
base: small/worlds
description: Midway, minutes on two CPU cores
method:
  name: midway
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  warmup_epochs: 1
  teacher_momentum: 0.99      # low, so that the teacher catches up within 400 steps
  weight_decay_end: 0.1
  drop_path: 0.0
  initial: {matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}
  head: {hidden: 192, bottleneck: 48, prototypes: 512}
validation: {every_steps: 100, held_out: 0.2}
views: {global_size: 48, local_size: 24, local_count: 3, initial_area: null, dense_size: 64, dense_area: [0.6, 1.0]}
