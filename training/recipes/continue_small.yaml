# The paper's whole method at the scale of a CPU: the encoder and the dynamics of midway_dino_s16 are trained together.
#   pretrain continue_small data.path=FOLDER
base: continue
description: train the encoder and the dynamics of midway_dino_s16 on your videos; about an hour on a CPU
steps: 600
start:
  weights: midway_dino_s16
  trained_blocks: 8
  layer_decay: 0.9
  head_warmup_steps: 30
method:
  base_lr: 1.92e-2            # x 4/256 = 3e-4; divide it by the same factor if you enlarge the batch
  warmup_epochs: 1
  dino_weight: 0.03           # at 1, the gradient of the new head is several times that of the prediction loss
  teacher_momentum: 0.98      # the new head learns only as fast as its teacher follows
  drop_path: 0.0
  head: {hidden: 512, bottleneck: 64, prototypes: 1024}
  augmentation: {window: [0.8, 1.0], pasted: 2}
data:
  gap: {seconds: [0.15, 0.6]}
  pairs_per_visit: 1
  visits_per_step: 4
  epoch_pairs: 40             # 10 steps
  workers: 0
  max_rejected: 0.5           # unusable videos are named and skipped
views: {global_size: 96, local_size: 48, local_count: 1, initial_area: null, global_area: [0.15, 0.55],
        local_area: [0.03, 0.15], dense_size: 160, dense_area: [0.15, 0.5], dense_color: false}
engine: {devices: 1, checkpoint_every_steps: 50}
