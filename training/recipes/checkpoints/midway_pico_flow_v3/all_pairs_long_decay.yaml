# The last stage of the long training. It can follow the third stage at any length.
kind: flow
base: all_pairs_long_batched
description: the all-pairs flow head on large collages, while the learning rate decays
steps: 1700
seed: 3
task:
  optimization: {min_lr: 1.0e-5}
