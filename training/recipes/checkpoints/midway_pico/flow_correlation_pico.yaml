# The first stage of midway_pico's flow: small frames, simple scenes; encoder and dynamics learn along with the head.
kind: flow
description: "midway_pico's flow, first stage: a correlation head; for one GPU"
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
  world:
    size: [128, 160]
    objects: [1, 6]
    object_radius: [0.1, 0.5]
    textures: {tiles: 256, sharpness: [0.35, 1.1]}
    motion: {displacement: [0.005, 0.4], background_shift: 0.1, object_shift: 0.3}
task:
  dynamics_weight: 1.0        # keeps the dense prediction, and with it heatmaps and tracks
  warm_start: 0.2
  head: {kind: correlation, encoder_side: 128, first: coarse, polish: 2}
  optimization: {lr: 8.0e-4, min_lr: 6.0e-4, schedule: cosine, warmup_epochs: null, warmup_steps: 500, clip: 1.0, body_scale: 0.5}
engine:
  precision: auto
  log_every: 100
  checkpoint_every_steps: 2000
evaluation: {every_steps: 2000, limit: 128}
