# The last stage of the all-pairs flow head that reads features: all_pairs_features on the frames of all_pairs_large.
kind: flow
base: all_pairs_large
description: the all-pairs flow head with the encoder's features, and the dynamics, on large collages
steps: 2100
start: {weights: midway_dinov2_small, freeze_encoder: true}
task:
  head: {kind: all_pairs, dynamics: true, updates: 2}
  updates: 1   # the further level of `updates: 2` has the weights of the others, and would triple the cost
  latent_weight: 1.0
  dynamics_weight: 0.3
