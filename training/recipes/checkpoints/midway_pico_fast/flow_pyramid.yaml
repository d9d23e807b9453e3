# The flow head of midway_pico_fast, from random weights. It reads frames alone: midway_pico's encoder and dynamics stay
# beside it as they are, so that one checkpoint serves tracks, the live view and the page.
kind: flow
description: the pyramid flow head on mixed synthetic scenes with photographic textures
steps: 8000
start: {weights: midway_pico}
data:
  batch_size: 8
  workers: 0
  epoch_examples: 6000
  reuse: true
  teacher: {share: 0.1}       # with data.teacher.videos=CLIPS
  gap: {frames: [1, 3]}
  augment: {vertical_flip: 0.5, spatial_probability: 1.0, scale: [-1.0, 0.0], asymmetric_probability: 0.0}
  mixture:
    - weight: 4
      world: {structures: 0.25, articulation: 0.1, motion: {displacement: [0.01, 0.25]}}
    - weight: 3               # small motions, as between neighbouring frames
      world: {structures: 0.1, motion: {displacement: [0.002, 0.05], warp: 0.015, still_camera: 0.3}}
    - weight: 1               # large motions of large objects, which may leave the frame
      world: {objects: [1, 3], object_radius: [0.2, 0.8],
              motion: {displacement: [0.2, 0.4], object_shift: 0.4, background_shift: 0.15, still_camera: 0.3}}
    - weight: 1               # many small objects, often with a static camera
      world: {objects: [5, 9], object_radius: [0.04, 0.2], structures: 0.4,
              motion: {displacement: [0.01, 0.2], still_camera: 0.5}}
    - weight: 2               # thin and holed shapes
      world: {objects: [1, 4], object_radius: [0.2, 0.7], structures: 0.8, motion: {displacement: [0.02, 0.25]}}
  world:
    size: [128, 160]
    objects: [1, 5]
    object_radius: [0.1, 0.6]
    textures: {tiles: 256, sharpness: [0.15, 1.1], photographs: scikit-image, photograph_share: 0.5}
    motion: {displacement: [0.005, 0.3], background_shift: 0.1, object_shift: 0.3, warp: 0.01, warp_probability: 0.3}
    effects: {compression_probability: 0.3, blur_probability: 0.1, blur_samples: 3}
task:
  head: {kind: pyramid}
  gamma: 0.85
  optimization: {optimizer: muon, lr: 5.0e-3, min_lr: 1.0e-3, schedule: poly, warmup_epochs: null, warmup_steps: 50,
                 weight_decay: 0.05, clip: 1.0}
engine: {precision: fp32, log_every: 100, checkpoint_every_steps: 500}
evaluation: {every_steps: 1000, limit: 32}
