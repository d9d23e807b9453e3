# The last stage of the affine flow head: the fine network adapts to the finished coarse one, and to streaked roads.
kind: flow
base: flow_affine_both
description: the last stage of the affine flow head
seed: 1
steps: 650
data:
  batch_size: 6
  epoch_examples: 1500
  augment: {vertical_flip: 0.1}
  degrade: {bonnet: 0.4, shadows: 0.1, reflection: 0.35}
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
    - weight: 5               # driving, often past streaks
      world: {ground_probability: 1.0, wall_probability: 0.6, depth: [4.0, 20.0], structures: 0.3, object_radius: [0.1, 0.4],
              textures: {faint: 0.35, streaks: 0.7, markings: 0.7},
              motion: {displacement: [0.3, 0.9], camera_forward: 1.0, camera_shift: 0.05, camera_turn: 1.0, camera_roll: 1.0,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.7, object_turn: 5.0}}
task:
  optimization: {lr: 6.0e-4, warmup_steps: 10}
