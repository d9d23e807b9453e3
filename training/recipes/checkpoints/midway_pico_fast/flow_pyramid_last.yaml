kind: flow
base: flow_pyramid
description: the last stage of the pyramid flow head, on larger scenes
steps: 3400
data:
  batch_size: 4
  epoch_examples: 1400
  world: {size: [192, 256]}
task:
  gamma: 0.75
  optimization: {lr: 1.5e-3, min_lr: 0.0}
