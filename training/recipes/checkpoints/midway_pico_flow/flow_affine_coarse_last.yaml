# The end of the coarse network's training, on three levels again. Streaks along a road look the same in both frames, so
# the network has to learn that they move with whatever else is on that plane.
kind: flow
base: flow_affine
description: the coarse network of the affine flow head, with more driving scenes
seed: 3
steps: 2000
data:
  batch_size: 8
  epoch_examples: 4800
  augment: {vertical_flip: 0.1}
  degrade: {bonnet: 0.5, shadows: 0.25, reflection: 0.3}
  mixture:
    - weight: 4               # a plain road
      world: {ground_probability: 1.0, wall_probability: 0.6, objects: [1, 4], object_radius: [0.06, 0.3], depth: [5.0, 25.0],
              textures: {faint: 0.45, streaks: 0.8, markings: 0.85},
              motion: {displacement: [0.3, 0.9], camera_forward: 1.0, camera_shift: 0.03, camera_turn: 0.5, camera_roll: 0.5,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.03, still_object: 0.5, object_shift: 0.1,
                       object_turn: 2.0, warp_probability: 0.0}}
    - weight: 4               # driving, with oncoming objects
      world: {ground_probability: 1.0, wall_probability: 0.6, object_radius: [0.1, 0.35], depth: [4.0, 16.0],
              textures: {faint: 0.1, streaks: 0.2, markings: 0.4},
              motion: {displacement: [0.5, 1.0], camera_forward: 0.8, camera_shift: 0.07, camera_turn: 1.5, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.05, still_object: 0.4, object_shift: 0.6,
                       object_turn: 5.0, object_scale: 0.5, warp_probability: 0.0}}
    - weight: 3               # large motion of camera and objects, often blurred
      world: {structures: 0.15, articulation: 0.3, object_radius: [0.2, 1.0], tilt: 40.0,
              effects: {blur_probability: 0.25, blur_shutter: [0.05, 0.3], lighting_probability: 0.6},
              motion: {displacement: [0.15, 0.75], object_shift: 0.5, object_scale: 0.3, background_shift: 0.2, camera_turn: 8.0,
                       warp: 0.04, warp_probability: 0.5}}
    - weight: 2               # a fast pan, in which much leaves the frame
      world: {articulation: 0.2, object_radius: [0.2, 0.9], textures: {faint: 0.3},
              motion: {displacement: [0.3, 0.7], object_shift: 0.12, object_turn: 12.0, background_shift: 0.0, camera_turn: 15.0,
                       still_camera: 0.0, warp: 0.03}}
    - weight: 3               # parallax of a cluttered, static scene
      world: {objects: [4, 9], structures: 0.6, tilt: 45.0, depth: [1.5, 5.0],
              motion: {displacement: [0.1, 0.5], camera_shift: 0.8, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 3               # small, fast objects before a slow background
      world: {objects: [4, 9], object_radius: [0.08, 0.4], structures: 0.35,
              motion: {displacement: [0.08, 0.6], object_shift: 0.5, object_scale: 0.25, background_shift: 0.05, camera_turn: 1.5,
                       camera_shift: 0.1, still_camera: 0.4}}
    - weight: 2               # small motion, as between consecutive frames
      world: {structures: 0.15, motion: {displacement: [0.005, 0.15], warp: 0.015, still_camera: 0.3}}
task:
  balance: false
  optimization: {lr: 1.8e-3, min_lr: 0.0, planned: 1.2, warmup_steps: 20}
