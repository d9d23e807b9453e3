# T-CoRe, small.
base: small/worlds
description: T-CoRe, minutes on two CPU cores
method:
  name: tcore
  base_lr: 8.0e-3             # x sqrt(16/1024) = 1e-3
  warmup_epochs: 1
  teacher_momentum: 0.99      # low, so that the teacher catches up within 400 steps
  weight_decay_end: 0.1
  temperature_epochs: 2
  drop_path: 0.0
  matching_heads: 4
  head: {hidden: 192, bottleneck: 48, prototypes: 512}
model: {num_registers: 2, layer_scale: 0.1}
views: {global_size: 48, local_size: 24, local_count: 3}
