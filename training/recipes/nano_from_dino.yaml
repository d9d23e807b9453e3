# New dynamics like those of nano, on a pretrained encoder that keeps training:
#   pretrain nano_from_dino data.path=VIDEOS
base: continue_small
description: train DINO ViT-S/16 and small new dynamics on your videos; about an hour on one CPU core
steps: 1200
start:
  weights: timm:vit_small_patch16_224.dino
  trained_blocks: 4
  head_warmup_steps: 300
method:
  optimizer: muon
  base_lr: 6.4e-3             # x 4/256 = 1e-4
  min_lr: 1.0e-5
  dynamics_lr_scale: 50
  betas: [0.9, 0.95]
  warmup_epochs: 5            # 50 steps
  initial: {local_attention: true, steering_std: 0.15}
  projection_momentum: 0.99
  whitening_floor: 1
  shift_only_steps: 300
  augmentation: {window: [1, 1], camera_shift: 0, pasted: 0}    # views.dense_shift takes its place
model:
  image_size: 128
  levels: [8, 4]
  projection_dim: 32
  position_dim: 18
  motion_dim: 50              # the sum of the two above
  num_motion_tokens: 16
  midway_depth: 2
  predictor_depth: 2
  midway_heads: 1
  backward_heads: 1
  predictor_heads: 1
frame_cache: {short_side: 192, fps: 5, max_frames: 6000}
views: {global_count: 1, global_size: 64, local_size: 32, dense_size: 128, dense_shift: 32, dense_area: [0.25, 0.6]}
validation: {every_steps: 200, held_out: 0.1}
engine: {log_every: 50, checkpoint_every_steps: 100}
