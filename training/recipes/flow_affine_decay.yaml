# The second stage of the affine flow head: the first one's training on new scenes, down to a learning rate of 0.
kind: flow
base: flow_affine
description: the coarse network of the affine flow head, with a decaying learning rate
steps: 500
data: {epoch_examples: 1500}
task:
  optimization: {lr: 1.8e-3, min_lr: 0.0, warmup_steps: 10}
engine: {checkpoint_every_steps: 250}
evaluation: {limit: 4}
