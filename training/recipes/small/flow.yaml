# Flow finetuning of another small recipe's export: start.weights=FOLDER. For an encoder without dynamics, add
# start.dynamics=reinitialised.
kind: flow
description: flow finetuning of a small recipe's export, minutes on two CPU cores
steps: 300
start:
  model:
    {image_size: 64, patch_size: 8, embed_dim: 96, depth: 4, num_heads: 4, levels: [2, 1], num_motion_tokens: 4,
     motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 2, predictor_heads: 4}
  initial: {matching_std: 0.4, gate: -2}
data:
  batch_size: 16
  epoch_examples: 1600
  workers: 1
  world:
    size: [64, 64]
    motion: {displacement: [0.05, 0.2]}
task:
  head: {layer_dims: [32, 32, 32, 32], feature_dim: 32, last_dim: 16}
  optimization: {lr: 1.0e-3, schedule: cosine, warmup_epochs: null, warmup_steps: 30, clip: 1.0}
engine:
  accelerator: cpu
  devices: 1
  log_every: 20
  checkpoint_every_steps: 300
evaluation: {every_steps: 300, limit: 64}
