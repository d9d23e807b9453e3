# A quick end-to-end check, under three minutes on two CPU cores: a tiny network, synthetic scenes, checkpoints, probes,
# report and export. On real clips: pretrain smoke data.source=videos data.path=FOLDER
description: a quick end-to-end check, minutes on two CPU cores; too short to learn anything
steps: 30
method:
  name: midway
  base_lr: 4.0e-3
  warmup_epochs: 1
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
model:
  {image_size: 64, patch_size: 16, embed_dim: 48, depth: 6, num_heads: 4, levels: [4, 2, 1], motion_dim: 24,
   midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 2, predictor_heads: 4}
data:
  gap: {frames: [5, 15]}
  pairs_per_visit: 2
  visits_per_step: 4
  epoch_pairs: 80
  workers: 1
  max_rejected: 0.5         # tolerate a folder with unreadable clips
  world: {size: [96, 128]}
views: {global_size: 64, local_size: 32, local_count: 2, dense_size: 64}
engine:
  accelerator: cpu
  devices: 1
  checkpoint_every_steps: 15
  log_every: 5
