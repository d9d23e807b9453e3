# The third stage of midway_pico's flow: the dynamics learn again, beside the head, what flow on rich scenes took from
# them. The encoder stays as it is. Planes and large motions, at the size that the dynamics were pretrained at.
kind: flow
base: flow_correlation_pico
description: midway_pico's dynamics and flow head, trained together on planes and large motion
start: {freeze_encoder: true}
data:
  world:
    textures: {tiles: 256, tile_size: 128, sharpness: [0.5, 1.0], recolor: 0.0, weights: {patchwork: 1.0}}
    motion: {displacement: [0.05, 0.5]}
  mixture:
    - weight: 1               # planes, as in pretraining
      world: {objects: [0, 0], ground_probability: 0.0, wall_probability: 0.0, tilt: 0.0,
              motion: {displacement: [0.5, 0.5], background_shift: 0.25, camera_shift: 0.0, camera_forward: 0.0,
                       camera_turn: 0.0, camera_roll: 0.0, camera_zoom: 0.0, still_camera: 1.0},
              effects: {shading: 0.0, blur_probability: 0.0, lighting_probability: 0.0, noise_probability: 0.0}}
    - weight: 1               # rich scenes of the same textures, and of natural ones
      world: {objects: [1, 4], motion: {displacement: [0.1, 0.5], background_shift: 0.25, object_shift: 0.35}}
    - weight: 1
      world: {objects: [1, 4], textures: {sharpness: [0.55, 1.0], recolor: 1.0,
              weights: {leaves: 5, fractal: 3, gradient: 1, grating: 1, checkers: 1, bricks: 1, patchwork: 0}}}
task:
  dynamics_weight: 50.0
  optimization: {lr: 5.0e-4, min_lr: 2.0e-4, warmup_steps: 100, body_scale: 2.0}
