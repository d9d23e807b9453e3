# A linear probe on a small network's frozen features. Set start.weights to a pretraining run's export.
kind: segmentation
description: linear segmentation probe of a small network on synthetic scenes, minutes on two CPU cores
steps: 600
start:
  freeze: true
  model:
    {image_size: 32, patch_size: 4, embed_dim: 64, depth: 2, num_heads: 4, levels: [1], num_motion_tokens: 2,
     motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4,
     initializer_range: 0.08}
  initial: {matching_std: 0.4, position_amplitude: 0.5, patch_embedding: normal}
data:
  batch_size: 16
  epoch_examples: 16000
  workers: 0
  render: device            # a batch at a time
  world: {size: [32, 32]}
task:
  head: {name: linear}
  mean_over: valid
  optimization: {lr: 3.0e-3, schedule: poly, warmup_epochs: null, warmup_steps: 20, weight_decay: 0.0, betas: [0.9, 0.999]}
engine:
  accelerator: cpu
  devices: 1
  log_every: 50
  checkpoint_every_steps: 300
  progress: false
evaluation: {every_steps: 300, limit: 64}
