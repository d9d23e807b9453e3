# The first stage of the affine flow head: its coarse network, which starts from the pyramid head of midway_pico_fast.
# Its levels share weights, so small frames stand in for the coarse levels of large ones at a fraction of the cost.
kind: flow
description: the affine flow head on small synthetic scenes with large motion, fog and blur
steps: 1500
start: {weights: midway_pico_fast}
data:
  batch_size: 6
  workers: 0
  epoch_examples: 5400
  reuse: true
  degrade: {grey: 0.2, fog: 0.15, defocus: 0.15, noise: 0.3, still: 0.03}
  mixture:
    - weight: 3               # driving: forward motion over a ground plane
      world: {ground_probability: 1.0, wall_probability: 0.6, objects: [1, 5], object_radius: [0.08, 0.4], depth: [2.0, 16.0],
              motion: {displacement: [0.1, 0.7], camera_forward: 0.8, camera_shift: 0.1, camera_turn: 3.0, camera_roll: 1.5,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.6, object_shift: 0.5,
                       object_turn: 5.0, warp_probability: 0.0}}
    - weight: 3               # large motion of camera and objects, often blurred
      world: {structures: 0.2, articulation: 0.15, effects: {blur_probability: 0.3, lighting_probability: 0.6},
              motion: {displacement: [0.08, 0.5], object_shift: 0.5, background_shift: 0.2, warp: 0.025, warp_probability: 0.5}}
    - weight: 2               # parallax of a cluttered, static scene
      world: {objects: [4, 9], object_radius: [0.1, 0.5], structures: 0.5, tilt: 40.0,
              motion: {displacement: [0.04, 0.35], camera_shift: 0.6, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 2               # small, fast objects before a slow background
      world: {objects: [4, 9], object_radius: [0.05, 0.3], structures: 0.4,
              motion: {displacement: [0.03, 0.3], background_shift: 0.03, camera_turn: 1.5, camera_shift: 0.1, still_camera: 0.4}}
    - weight: 3               # small motion, as between consecutive frames
      world: {structures: 0.15, motion: {displacement: [0.002, 0.08], warp: 0.015, still_camera: 0.3}}
  world:
    size: [96, 224]
    objects: [1, 5]
    object_radius: [0.1, 0.7]
    textures: {tiles: 768, sharpness: [0.15, 1.4], photographs: scikit-image, photograph_share: 0.9}
    motion: {displacement: [0.005, 0.3], background_shift: 0.1, object_shift: 0.3, warp: 0.01, warp_probability: 0.3}
    effects: {compression_probability: 0.2, blur_probability: 0.05, blur_samples: 5}
task:
  head: {kind: affine, fine_levels: 0}
  gamma: 0.88
  optimization: {optimizer: muon, lr: 3.5e-3, min_lr: 2.356e-3, schedule: poly, warmup_epochs: null, warmup_steps: 50,
                 weight_decay: 0.05, clip: 1.0}
engine: {precision: fp32, log_every: 50, checkpoint_every_steps: 300}
evaluation: {every_steps: 1200, limit: 16}
