# The stage `dynamics` of `reproduce midway_dino_s16`. It expects clips of four frames, which the stage before it makes
# with the recipe mixed_clips.
description: the paper's dynamics at a quarter of their width, on frozen DINO ViT-S/16
steps: 6500
method:
  name: projected_dynamics
  warmup_epochs: 0.25
model:
  encoder: timm:vit_small_patch16_224.dino
  levels: [8, 6, 4]
  projection_dim: 70
  position_dim: 26
  motion_dim: 96
  num_motion_tokens: 100
  mlp_ratio: 1
  midway_depth: 2
  predictor_depth: 3
  midway_heads: 1
  backward_heads: 1
  predictor_heads: 1
data:
  source: videos
  path: data/mixed_clips
  gap: {frames: [1, 3]}
  pairs_per_visit: 1
  visits_per_step: 4
  workers: 0
feature_cache: {}
validation: {every_steps: 500}
views: {size: 224}
engine: {devices: 1, log_every: 100, checkpoint_every_steps: 500}
