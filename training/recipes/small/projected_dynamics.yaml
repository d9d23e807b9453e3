# The method of midway_dino_s16 on the bundled network's encoder, which needs no download.
description: narrow dynamics on a frozen encoder's principal components, a minute on two CPU cores
steps: 400
method:
  name: projected_dynamics
  warmup_epochs: 0.25
model:
  {encoder: "midway:midway_pico", levels: [1], projection_dim: 22, position_dim: 10, motion_dim: 32, mlp_ratio: 2,
   num_motion_tokens: 16, midway_depth: 2, predictor_depth: 2, midway_heads: 1, backward_heads: 1, predictor_heads: 1}
data:
  pairs_per_visit: 2
  visits_per_step: 4
  epoch_pairs: 800
  workers: 1
  world:
    size: [80, 96]
    motion: {displacement: [0.05, 0.2]}
views: {size: 64}
validation: {every_steps: 100}
engine:
  accelerator: cpu
  devices: 1
  log_every: 20
  checkpoint_every_steps: 200
probes: {worlds: 48, size: 64, perturbation_worlds: 8}
