# Flow for the network of synthetic_small, on the same scenes: start.weights=FOLDER of its export.
kind: flow
description: flow finetuning of a small network on small synthetic scenes, minutes on two CPU cores
steps: 2000
start:
  model:
    {image_size: 32, patch_size: 4, embed_dim: 64, depth: 2, num_heads: 4, levels: [1], num_motion_tokens: 2,
     motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4,
     initializer_range: 0.08}
  initial: {matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}
data:
  batch_size: 16
  epoch_examples: 16000
  workers: 0
  render: device            # a batch at a time
  world:
    size: [32, 32]
    objects: [0, 0]
    ground_probability: 0.0
    wall_probability: 0.0
    tilt: 0.0
    textures: {tiles: 64, tile_size: 128, sharpness: [1.0, 1.5], recolor: 0.0, weights: {patchwork: 1.0}}
    motion: {displacement: [0.5, 0.5], background_shift: 0.25, camera_shift: 0.0, camera_forward: 0.0,
             camera_turn: 0.0, camera_roll: 0.0, camera_zoom: 0.0}
    effects: {shading: 0.0, blur_probability: 0.0, lighting_probability: 0.0, noise_probability: 0.0}
task:
  head: {layer_dims: [32, 32, 32, 32], feature_dim: 32, last_dim: 16}
  optimization: {lr: 5.0e-4, schedule: cosine, warmup_epochs: null, warmup_steps: 50, clip: 1.0}
engine:
  accelerator: cpu
  devices: 1
  log_every: 50
  checkpoint_every_steps: 500
  progress: false
evaluation: {every_steps: 500, limit: 64}
