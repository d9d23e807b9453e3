# The end of the coarse network's training, with more and faster driving. Streaks along a road look the same in both
# frames, so the network has to learn that they move with whatever else is on that plane.
kind: flow
base: flow_affine
description: the coarse network of the affine flow head, with more driving scenes, down to a learning rate of 0
seed: 2
steps: 1000
data:
  epoch_examples: 2400
  degrade: {bonnet: 0.0}      # else any plain strip at the bottom of a frame is taken for static
  mixture:
    - weight: 7               # driving, often past streaks
      world: {ground_probability: 1.0, wall_probability: 0.5, objects: [1, 5], object_radius: [0.08, 0.35], depth: [3.0, 20.0],
              textures: {faint: 0.15, streaks: 0.6},
              motion: {displacement: [0.3, 1.0], camera_forward: 1.0, camera_shift: 0.05, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.6, object_shift: 0.6,
                       object_turn: 5.0, object_scale: 0.35, warp_probability: 0.0}}
    - weight: 3               # large motion of camera and objects, often blurred
      world: {structures: 0.15, articulation: 0.2, object_radius: [0.2, 1.0],
              effects: {blur_probability: 0.25, blur_shutter: [0.05, 0.3], lighting_probability: 0.6},
              motion: {displacement: [0.15, 0.75], object_shift: 0.5, object_scale: 0.25, background_shift: 0.3, camera_turn: 8.0,
                       warp: 0.035, warp_probability: 0.5}}
    - weight: 2               # parallax of a cluttered, static scene
      world: {objects: [4, 9], object_radius: [0.15, 0.8], structures: 0.45, tilt: 45.0, depth: [1.5, 5.0],
              motion: {displacement: [0.08, 0.45], camera_shift: 0.8, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 2               # small, fast objects before a slow background
      world: {objects: [4, 9], object_radius: [0.08, 0.4], structures: 0.35,
              motion: {displacement: [0.08, 0.6], object_shift: 0.5, background_shift: 0.05, camera_turn: 1.5,
                       camera_shift: 0.1, still_camera: 0.4}}
    - weight: 2               # small motion, as between consecutive frames
      world: {structures: 0.15, motion: {displacement: [0.005, 0.15], warp: 0.015, still_camera: 0.3}}
task:
  optimization: {lr: 1.1e-3, min_lr: 0.0, planned: 1.0, warmup_steps: 10}
