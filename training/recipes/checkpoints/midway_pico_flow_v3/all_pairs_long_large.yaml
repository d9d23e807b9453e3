# The second stage of the long training, on frames as large as those that the head matches in use.
kind: flow
base: all_pairs_long_small
description: the all-pairs flow head on large collages, at a constant learning rate
steps: 5000
seed: 1
data:
  collages: {size: [256, 448], displacement: [1.0, 160.0], objects: [2, 8], radius: [10.0, 140.0], longest_blur: 32.0}
  batch_size: 3
task:
  occluded_weight: 0.5
  optimization: {lr: 1.0e-3, min_lr: 1.0e-3}
evaluation: {limit: 96}
