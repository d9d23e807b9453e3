# Midway's dynamics on a frozen encoder, small: the bundled network's, which needs no download.
description: dynamics on a frozen encoder, minutes on two CPU cores
steps: 400
method:
  name: latent_dynamics
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  warmup_epochs: 1
  teacher_momentum: 0.99      # low, so that the teacher catches up within 400 steps
  weight_decay_end: 0.1
  initial: {matching_std: 0.4, gate: -2}
model:
  {encoder: "midway:midway_pico", num_motion_tokens: 4, motion_dim: 64, midway_depth: 2, midway_heads: 2,
   predictor_depth: 2}
data:
  pairs_per_visit: 4
  visits_per_step: 4
  epoch_pairs: 1600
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
