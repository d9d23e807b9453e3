# Large motion is decided on the two coarsest levels. Frames that have only these train five times as fast.
kind: flow
base: flow_affine
description: the coarse network of the affine flow head, on many tiny scenes with large motion
seed: 2
steps: 2500
data:
  batch_size: 32
  epoch_examples: 22400
  degrade: {bonnet: 0.0, shadows: 0.4, fog: 0.2, defocus: 0.04, noise: 0.1, still: 0.01}
  mixture:
    - weight: 4               # driving, with oncoming objects
      world: {ground_probability: 1.0, wall_probability: 0.6, object_radius: [0.08, 0.4], depth: [2.5, 20.0],
              textures: {faint: 0.3, streaks: 0.5, markings: 0.6},
              motion: {displacement: [0.25, 1.0], camera_forward: 1.0, camera_shift: 0.07, camera_turn: 1.5, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.05, still_object: 0.5, object_shift: 0.6,
                       object_turn: 5.0, object_scale: 0.5, warp_probability: 0.0}}
    - weight: 4               # large motion of camera and objects, often blurred
      world: {structures: 0.15, articulation: 0.3, object_radius: [0.2, 1.0], tilt: 40.0,
              effects: {blur_probability: 0.2, blur_shutter: [0.05, 0.4], lighting_probability: 0.6},
              motion: {displacement: [0.2, 0.8], object_shift: 0.5, object_scale: 0.3, background_shift: 0.2, camera_turn: 8.0,
                       warp: 0.05, warp_probability: 0.6}}
    - weight: 3               # a fast pan, in which much leaves the frame
      world: {articulation: 0.2, object_radius: [0.2, 0.9], textures: {faint: 0.3},
              effects: {blur_probability: 0.15, blur_shutter: [0.05, 0.3]},
              motion: {displacement: [0.3, 0.7], object_shift: 0.12, object_turn: 12.0, background_shift: 0.0, camera_turn: 15.0,
                       still_camera: 0.0, warp: 0.03}}
    - weight: 3               # parallax of a cluttered, static scene
      world: {objects: [4, 9], structures: 0.45, tilt: 45.0, depth: [1.5, 5.0],
              motion: {displacement: [0.12, 0.5], camera_shift: 0.8, camera_forward: 0.1, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.05, still_camera: 0.0, still_object: 0.9}}
    - weight: 3               # small, fast objects before a slow background
      world: {objects: [4, 9], object_radius: [0.08, 0.4], structures: 0.35,
              motion: {displacement: [0.1, 0.6], object_shift: 0.5, object_scale: 0.25, background_shift: 0.05, camera_turn: 1.5,
                       camera_shift: 0.1, still_camera: 0.4}}
    - weight: 1               # small motion, as between consecutive frames
      world: {structures: 0.15, motion: {displacement: [0.005, 0.15], warp: 0.015, still_camera: 0.3}}
  world:
    size: [48, 96]
    textures: {sharpness: [0.8, 4.0]}
    effects: {compression_probability: 0.0, blur_probability: 0.0, noise_probability: 0.0}
task:
  balance: false
  optimization: {lr: 4.0e-3, min_lr: 1.0e-3, planned: 1.6, warmup_steps: 20}
