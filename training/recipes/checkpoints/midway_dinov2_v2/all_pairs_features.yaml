# The all-pairs flow head learns to read the encoder's tokens and the motion latents, and the latents learn true
# displacements. start.weights has warping dynamics, and start.head is the result of all_pairs_small.
kind: flow
base: all_pairs_small
description: the all-pairs flow head with the encoder's features, and the dynamics, on small collages
steps: 5000
start: {weights: midway_dinov2_small, freeze_encoder: true}
task:
  head: {kind: all_pairs, dynamics: true}
  latent_weight: 1.0
  dynamics_weight: 0.3
  optimization: {lr: 2.5e-3}
evaluation: {every_steps: 1000}
