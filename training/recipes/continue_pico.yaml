# Continue pretraining midway_pico on your own videos, about 15 minutes on two CPU cores:
#   pretrain continue_pico data.path=FOLDER
description: continue pretraining midway_pico on your videos; minutes on two CPU cores
steps: 300
start: {weights: midway_pico}
method:
  name: midway
  base_lr: 1.28e-2            # x 4/256 = 2e-4, a fifth of its pretraining rate
  min_lr: 1.0e-5
  warmup_epochs: 3            # 30 steps
  teacher_momentum: 0.98      # low, so that the teacher (used for features) catches up within a few hundred steps
  weight_decay_end: 0.04
  dynamics_weight: 0.1        # as in its pretraining
  drop_path: 0.0
  freeze_last_layer_epochs: 0
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
data:
  source: videos
  gap: {frames: [2, 6]}
  pairs_per_visit: 2
  visits_per_step: 2
  epoch_pairs: 40             # 10 steps
  workers: 1
views: {global_size: 48, local_size: 32, local_count: 1, dense_size: 64, initial_area: null, dense_area: [0.15, 0.5],
        dense_color: false}
validation: {every_steps: 50, held_out: 0.2}
engine:
  accelerator: cpu
  devices: 1
  checkpoint_every_steps: 100
  log_every: 20
