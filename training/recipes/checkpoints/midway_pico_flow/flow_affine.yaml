# The coarse network of the affine flow head, which starts from the pyramid head of midway_pico_fast. Its levels share
# weights, so small frames stand in for the coarse levels of large ones at a fraction of the cost.
kind: flow
description: the coarse network of the affine flow head, on small synthetic scenes with large motion, fog and blur
steps: 1250
start: {weights: midway_pico_fast}
data:
  batch_size: 6
  workers: 0
  epoch_examples: 6000
  reuse: true
  augment: {vertical_flip: 0.5}
  degrade: {grey: 0.12, fog: 0.12, defocus: 0.06, exposure: 0.2, reflection: 0.15, bonnet: 0.1, noise: 0.2, still: 0.02}
  mixture:
    - weight: 3               # driving: forward motion over a ground plane
      world: {ground_probability: 1.0, wall_probability: 0.6, objects: [2, 6], object_radius: [0.1, 0.45], depth: [2.5, 16.0],
              textures: {faint: 0.25},
              motion: {displacement: [0.2, 1.0], camera_forward: 1.0, camera_shift: 0.1, camera_turn: 2.0, camera_roll: 1.5,
                       camera_zoom: 0.0, background_shift: 0.0, still_camera: 0.0, still_object: 0.5, object_shift: 0.6,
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
  world:
    size: [96, 192]
    objects: [2, 6]
    object_radius: [0.15, 0.8]
    textures: {tiles: 768, sharpness: [0.45, 2.4], faint: 0.12, photographs: scikit-image, photograph_share: 0.9}
    motion: {displacement: [0.005, 0.3], background_shift: 0.1, object_shift: 0.3, warp: 0.01, warp_probability: 0.3}
    effects: {compression_probability: 0.05, blur_probability: 0.03, blur_samples: 5, noise_probability: 0.2, noise_strength: 0.02}
task:
  head: {kind: affine, networks: coarse}
  gamma: 0.94
  balance: true
  optimization: {optimizer: muon, lr: 4.0e-3, min_lr: 2.0e-4, schedule: poly, planned: 2.88, warmup_epochs: null, warmup_steps: 50,
                 weight_decay: 0.05, clip: 1.0}
engine: {precision: fp32, log_every: 50, checkpoint_every_steps: 250}
evaluation: {every_steps: 5000, limit: 4}
