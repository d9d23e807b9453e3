# The fine network of the affine flow head. It takes every level here, so this stage neither reads nor changes the coarse one.
kind: flow
base: flow_affine
description: the fine network of the affine flow head, on small synthetic scenes with thin objects and small motion
steps: 3250
data:
  batch_size: 4
  epoch_examples: 4800
  degrade: {grey: 0.15, fog: 0.05, defocus: 0.1, exposure: 0.35, reflection: 0.1, bonnet: 0.05, noise: 0.25, still: 0.03}
  mixture:
    - weight: 4               # small motion, as between consecutive frames
      world: {structures: 0.35, articulation: 0.15, motion: {displacement: [0.004, 0.08], warp: 0.015, still_camera: 0.25}}
    - weight: 3               # thin and holed shapes
      world: {objects: [2, 6], object_radius: [0.15, 0.8], structures: 0.7, articulation: 0.15,
              motion: {displacement: [0.02, 0.25], object_turn: 12.0, camera_roll: 2.0, still_camera: 0.3}}
    - weight: 2               # parallax of a cluttered, static scene
      world: {objects: [3, 7], structures: 0.5, tilt: 40.0,
              motion: {displacement: [0.03, 0.25], camera_shift: 0.6, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 2               # driving
      world: {ground_probability: 1.0, wall_probability: 0.6, depth: [2.0, 16.0], structures: 0.3,
              motion: {displacement: [0.03, 0.3], camera_forward: 0.8, camera_shift: 0.1, camera_turn: 2.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.7, object_turn: 5.0}}
  world:
    size: [96, 160]
    objects: [1, 5]
    object_radius: [0.12, 0.9]
    textures: {sharpness: [0.2, 1.2], faint: 0.15}
    effects: {compression_probability: 0.15, blur_probability: 0.08, lighting_probability: 0.35, noise_probability: 0.3}
task:
  head: {kind: affine, networks: fine}
  updates: 2
  gamma: 0.8
  optimization: {lr: 3.0e-3, planned: 2.215}
