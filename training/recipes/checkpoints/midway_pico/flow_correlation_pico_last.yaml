# The last stage of midway_pico's flow: larger frames, down to a small rate.
kind: flow
base: flow_correlation_pico_middle
description: "midway_pico's flow, last stage: the head only, on larger mixed scenes"
steps: 20000
data:
  batch_size: 32
  epoch_examples: 32000
  world: {size: [256, 320]}
task:
  optimization: {lr: 4.0e-4, min_lr: 1.0e-5, warmup_steps: 100}
