# DoRA, small: clips of 3 frames, 2 objects.
base: small/worlds
description: DoRA, minutes on two CPU cores
method:
  name: dora
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  warmup_epochs: 1
  teacher_momentum: 0.99      # low, so that the teacher catches up within 400 steps
  weight_decay_end: 0.1
  drop_path: 0.0
  objects: 2
  head: {hidden: 192, bottleneck: 48, prototypes: 512}
views: {frames: 3, clip_size: 64, global_size: 48, local_size: 24, local_count: 2}
