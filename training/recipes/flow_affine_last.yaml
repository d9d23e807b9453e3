# The last stage of the affine flow head: both networks together, on frames large enough for all their levels.
kind: flow
base: flow_affine
description: the last stage of the affine flow head, with its fine levels
steps: 600
data:
  batch_size: 2
  epoch_examples: 400
  degrade: {fog: 0.1, defocus: 0.1, still: 0.05}
  world:
    size: [224, 448]
    textures: {sharpness: [0.1, 1.1]}
task:
  head: {kind: affine, fine_levels: 2, polish: 1}
  gamma: 0.85
  optimization: {lr: 3.0e-4, min_lr: 0.0, warmup_steps: 20}
engine: {checkpoint_every_steps: 200}
evaluation: {limit: 4}
