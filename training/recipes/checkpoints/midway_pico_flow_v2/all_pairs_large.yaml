# The second stage of the all-pairs flow head. Frames as large as those that it matches in use teach large displacements,
# wide plain surfaces and look-alikes far away.
kind: flow
base: all_pairs_small
description: the all-pairs flow head on large collages, while the learning rate decays
steps: 1750
data:
  collages: {size: [256, 448], displacement: [2.0, 160.0], objects: [2, 8], radius: [10.0, 140.0]}
  batch_size: 2
task:
  occluded_weight: 0.5
  optimization: {lr: 1.0e-3, min_lr: 1.0e-5}
engine: {log_every: 50, checkpoint_every_steps: 150}
evaluation: {every_steps: 350, limit: 32}
