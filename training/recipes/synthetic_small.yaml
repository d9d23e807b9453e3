# A small network on the simplest of scenes, for two CPU cores. A scene is one textured plane that moves by up to a
# quarter of the frame along each axis.
description: a small network on small synthetic scenes, minutes on two CPU cores
steps: 5000
method:
  name: midway
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  min_lr: 3.0e-4              # motion is found after 1000 to 3000 steps, while the rate is still up
  warmup_epochs: 1
  weight_decay_end: 0.04
  teacher_momentum: 0.998     # runs are short
  dynamics_weight: 0.1        # the dynamics' gradient must not take the encoder from telling patches apart
  drop_path: 0.0
  initial: {matching_std: 0.4, position_amplitude: 0.5, gate: -2, patch_embedding: normal}
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
model:
  {image_size: 32, patch_size: 4, embed_dim: 64, depth: 2, num_heads: 4, levels: [1], num_motion_tokens: 2,
   motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4,
   initializer_range: 0.08}
data:
  pairs_per_visit: 4
  visits_per_step: 4
  epoch_pairs: 800
  workers: 0
  augment: device             # scenes and views a batch at a time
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
views: {global_size: 24, local_size: 16, local_count: 1, dense_size: 32, initial_area: null, dense_area: [1.0, 1.0],
        dense_color: false}
engine:
  accelerator: cpu
  devices: 1
  log_every: 50
  checkpoint_every_steps: 500
  progress: false
probes:
  every_steps: 500
  worlds: 64
  size: 32
  perturbation_worlds: 32
  dense: false
