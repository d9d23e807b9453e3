# Continue pretraining the dynamics of midway_dino_s16 on your own videos; the encoder stays frozen:
#   pretrain continue_dino data.path=FOLDER
# It first caches the features of the centre square of up to feature_cache.max_frames frames.
description: continue pretraining midway_dino_s16 on your videos; about ten minutes on a CPU
steps: 600
start: {weights: midway_dino_s16}
method:
  name: projected_dynamics
  base_lr: 5.0e-4             # a quarter of its pretraining rate
  warmup_epochs: 1
  augmentation: {window: [0.8, 1.0], pasted: 1}
data:
  source: videos
  gap: {seconds: [0.15, 0.45]}
  pairs_per_visit: 1
  visits_per_step: 4
  epoch_pairs: 80             # 20 steps
  workers: 0
  max_rejected: 0.5           # unusable videos are named and skipped
feature_cache: {fps: 8, max_frames: 1200, held_out: 0.2}
validation: {every_steps: 100}
views: {size: 224}
engine: {devices: 1, log_every: 50, checkpoint_every_steps: 100}
