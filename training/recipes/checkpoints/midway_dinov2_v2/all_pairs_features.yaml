# The all-pairs flow head learns to read the encoder's tokens and the motion latents, and the latents learn true
# displacements. start.weights has warping dynamics, and start.head is the result of all_pairs_large.
kind: flow
base: all_pairs_large
description: the all-pairs flow head with the encoder's features, and the dynamics, on large collages
steps: 900
seed: 1   # other collages than those of all_pairs_large
start: {weights: midway_dinov2_small, freeze_encoder: true}
task:
  head: {kind: all_pairs, dynamics: true, updates: 2}
  updates: 1   # the further level of `updates: 2` has the weights of the others, and would triple the cost
  latent_weight: 1.0
  dynamics_weight: 0.3
  optimization: {lr: 1.5e-3, warmup_steps: 25}
engine: {log_every: 25, checkpoint_every_steps: 100}
evaluation: {every_steps: 450, limit: 16}
