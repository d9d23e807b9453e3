# The second stage of midway_pico's flow: the head alone, on scenes of every kind in one batch. From here on encoder and
# dynamics stay as they are, so that peaks, tracks and a segmentation head keep what they read.
kind: flow
base: flow_correlation_pico
description: "midway_pico's flow, second stage: the head only, on mixed scenes"
start: {freeze: true}
data:
  mixture:
    - weight: 4
      world: {structures: 0.25, articulation: 0.1, object_radius: [0.1, 0.6], motion: {displacement: [0.01, 0.3]}}
    - weight: 2               # small motions
      world: {structures: 0.1, motion: {displacement: [0.002, 0.05], warp: 0.015}}
    - weight: 2               # large motions of large objects, which may leave the frame
      world: {objects: [1, 3], object_radius: [0.2, 0.8],
              motion: {displacement: [0.2, 0.5], object_shift: 0.5, background_shift: 0.15, still_camera: 0.3}}
    - weight: 1               # many small objects, often with a static camera
      world: {objects: [6, 14], object_radius: [0.03, 0.15], structures: 0.4,
              motion: {displacement: [0.01, 0.25], still_camera: 0.5}}
    - weight: 2               # thin and holed shapes
      world: {objects: [1, 4], object_radius: [0.2, 0.6], structures: 0.8,
              motion: {displacement: [0.02, 0.35], object_shift: 0.35}}
  world:
    textures: {tiles: 256, sharpness: [0.15, 1.1], photographs: scikit-image, photograph_share: 0.35}
    motion: {displacement: [0.005, 0.4], background_shift: 0.1, object_shift: 0.3, warp: 0.01, warp_probability: 0.3}
    effects: {compression_probability: 0.3}
task:
  dynamics_weight: 0.0
  optimization: {lr: 6.0e-4, min_lr: 4.0e-4, warmup_steps: 100}
