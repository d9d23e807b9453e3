# Moving-object segmentation, small: the bundled encoder learns to segment one or two moving objects in front of a moving
# camera. It is given optical flow, but no masks.
kind: segment_motion
description: moving-object segmentation (Guess What Moves), minutes on two CPU cores
steps: 200
start: {weights: midway_pico}
data:
  size: [64, 64]
  pairs_per_visit: 4
  visits_per_step: 1
  epoch_pairs: 800
  workers: 1
  world:
    size: [64, 64]
    objects: [1, 2]
    object_radius: [0.15, 0.35]
    ground_probability: 0.2
    wall_probability: 0
    textures: {weights: {leaves: 0, fractal: 3, gradient: 3, grating: 1, checkers: 1, bricks: 1}}  # plain ones
    motion: {displacement: [0.05, 0.2], still_object: 0, still_camera: 0}
    effects: {blur_probability: 0}
task:
  decoder: {layers: [0, 1, 2]}
  optimization:
    {lr: 2.0e-3, schedule: poly, warmup_epochs: null, warmup_steps: 30, weight_decay: 0.01, betas: [0.9, 0.999],
     body_scale: 0.1, clip: 1.0}
engine:
  accelerator: cpu
  devices: 1
  log_every: 25
  checkpoint_every_steps: 100
evaluation: {every_steps: 100, limit: 8}
