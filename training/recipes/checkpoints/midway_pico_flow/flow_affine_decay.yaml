# The second part of the coarse network's training. The fine network stays as it is.
kind: flow
base: flow_affine
description: the coarse network of the affine flow head, with a decaying learning rate
seed: 1
steps: 1500
task:
  optimization: {lr: 2.5e-3, min_lr: 0.0, planned: 1.5, warmup_steps: 10}
