# The first stage of the long training of the all-pairs flow head. The learning rate is constant, so a run that is
# extended ends as if it had been that long from the start.
kind: flow
base: all_pairs_small
description: the all-pairs flow head from random weights, on small collages, at a constant learning rate
steps: 5760
data:
  collages: {thing_classes: 80, displacement: [1.0, 80.0], strands: 0.3, longest_blur: 24.0, haze: 0.12}
  batch_size: 8   # on a CPU, half of a step of 4 pairs is overhead
  workers: 0
task:
  head: {kind: all_pairs, auxiliary: v3}
  optimization: {lr: 2.0e-3, min_lr: 2.0e-3}
engine: {log_every: 100, checkpoint_every_steps: 200}
evaluation: {every_steps: 1000, limit: 128}
