# all_pairs_features on the collages of the long training. start.head is the result of all_pairs_long_decay.
kind: flow
base: all_pairs_long_decay
description: the long-trained all-pairs flow head with the encoder's features, and the dynamics, on large collages
steps: 900
seed: 4
start: {weights: midway_dinov2_small, freeze_encoder: true}
data: {batch_size: 4}
task:
  head: {kind: all_pairs, auxiliary: v3, dynamics: true, updates: 2}
  updates: 1   # the further level of `updates: 2` has the weights of the others, and would triple the cost
  latent_weight: 1.0
  dynamics_weight: 0.3
  optimization: {warmup_steps: 25}
engine: {log_every: 25, checkpoint_every_steps: 100}
evaluation: {every_steps: 900}
