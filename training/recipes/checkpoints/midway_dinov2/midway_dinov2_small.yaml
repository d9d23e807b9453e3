# Makes midway_dinov2_small, as the stage `dynamics` of `reproduce midway_dinov2`. It expects clips of four frames, which
# the stage before it makes with the recipe mixed_clips.
description: warping dynamics on frozen DINOv2-small, minutes on one CPU core
steps: 400
method:
  name: latent_dynamics
  base_lr: 0.64               # x 4/256 = 1e-2
  warmup_epochs: 0.05
  betas: [0.9, 0.95]
  weight_decay: 0
  weight_decay_end: 0
model:
  {encoder: "transformers:facebook/dinov2-small", predictor: warp, num_motion_tokens: 256, motion_dim: 4,
   midway_heads: 1, backward: false, gating: false}
data:
  gap: {frames: [2, 3]}
  pairs_per_visit: 1
  visits_per_step: 4
  workers: 0
views: {size: 224}
engine: {devices: 1, checkpoint_every_steps: 200}
