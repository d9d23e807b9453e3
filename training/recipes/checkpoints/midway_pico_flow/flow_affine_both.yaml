# The fine network of the affine flow head learns to refine the flow of the coarse one, which stays as it is.
kind: flow
base: flow_affine
description: the fine network of the affine flow head, on the flow of the coarse one
steps: 2700
data:
  batch_size: 3
  epoch_examples: 1800
  degrade: {fog: 0.05, defocus: 0.05, exposure: 0.25, reflection: 0.1, bonnet: 0.05, noise: 0.15, still: 0.03}
  mixture:
    - weight: 3               # small motion, as between consecutive frames
      world: {structures: 0.35, articulation: 0.15, motion: {displacement: [0.01, 0.1], warp: 0.015, still_camera: 0.15}}
    - weight: 3               # thin and holed shapes
      world: {structures: 0.7, articulation: 0.15,
              motion: {displacement: [0.05, 0.35], object_turn: 12.0, camera_roll: 2.0, still_camera: 0.2}}
    - weight: 2               # large motion, often blurred
      world: {structures: 0.15, articulation: 0.2, effects: {blur_probability: 0.2, blur_shutter: [0.05, 0.3]},
              motion: {displacement: [0.15, 0.5], object_shift: 0.35, object_turn: 12.0, background_shift: 0.3, warp: 0.025}}
    - weight: 2               # parallax of a cluttered, static scene
      world: {objects: [3, 7], structures: 0.5, tilt: 45.0, depth: [1.5, 5.0],
              motion: {displacement: [0.1, 0.4], camera_shift: 0.8, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 2               # driving
      world: {ground_probability: 1.0, wall_probability: 0.6, depth: [2.5, 16.0], structures: 0.3, object_radius: [0.1, 0.5],
              textures: {faint: 0.25},
              motion: {displacement: [0.1, 0.6], camera_forward: 0.8, camera_shift: 0.1, camera_turn: 2.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.7, object_turn: 5.0}}
  world:
    size: [128, 256]
    object_radius: [0.15, 0.9]
    textures: {sharpness: [0.3, 1.3]}
    effects: {compression_probability: 0.12, lighting_probability: 0.35}
task:
  head: {kind: affine, networks: both}
  updates: 2
  frozen: [coarse]
  gamma: 0.85
  optimization: {lr: 1.2e-3, min_lr: 0.0, planned: 1.0, warmup_steps: 20}
