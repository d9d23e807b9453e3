# The last stage of the long training. It can follow the second stage at any length.
kind: flow
base: all_pairs_long_large
description: the all-pairs flow head on large collages, while the learning rate decays
steps: 4000
seed: 2
task:
  optimization: {min_lr: 1.0e-5}
