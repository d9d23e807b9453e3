# Flow by the DPT head of the paper, on rich scenes, for the small network.
kind: flow
description: "midway_pico_synthetic's flow, second stage: full synthetic scenes; for one GPU"
steps: 12000
start:
  model:
    {image_size: 128, patch_size: 16, embed_dim: 128, depth: 8, num_heads: 4, levels: [6, 4, 2], num_motion_tokens: 4,
     motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4}
  initial: {matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}
data:
  batch_size: 64
  epoch_examples: 64000
  workers: 0
  render: device
  world: {size: [128, 160]}
task:
  dynamics_weight: 1.0        # keeps the dense prediction, and with it heatmaps and tracks
  head: {layer_dims: [32, 48, 64, 96], feature_dim: 64, last_dim: 32}
  optimization: {lr: 5.0e-4, schedule: cosine, warmup_epochs: null, warmup_steps: 500, clip: 1.0}
engine:
  precision: auto
  log_every: 100
  checkpoint_every_steps: 2000
evaluation: {every_steps: 2000, limit: 128}
