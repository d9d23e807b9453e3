# The first stage of midway_pico: a small network on rich synthetic scenes, for one GPU, scenes rendered there.
description: midway_pico's pretraining on synthetic scenes; for one GPU
steps: 20000
method:
  name: midway
  base_lr: 1.0e-3             # x 256/256
  warmup_epochs: 1
  teacher_momentum: 0.998
  dynamics_weight: 0.1        # the dynamics' gradient must not take the encoder from telling patches apart
  drop_path: 0.0
  initial: {matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}
  head: {hidden: 512, bottleneck: 64, prototypes: 4096}
model:
  {image_size: 128, patch_size: 16, embed_dim: 128, depth: 8, num_heads: 4, levels: [6, 4, 2], num_motion_tokens: 4,
   motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4}
data:
  pairs_per_visit: 8
  visits_per_step: 32
  epoch_pairs: 256000
  workers: 0
  augment: device
  world: {size: [144, 144]}
views: {global_size: 96, local_size: 48, local_count: 4, dense_size: 128, initial_area: null}
engine:
  precision: auto
  log_every: 100
  checkpoint_every_steps: 2000
probes: {every_steps: 4000, worlds: 128, size: 128}
