# As small/flow_correlation, without being told how anything moves. The head starts from matches: how well flow explains
# a frame tells the way within a pixel or two only. It reads frames alone, not the untrained network's dynamics.
kind: flow
base: small/flow_correlation
description: flow learned from frames alone, on synthetic scenes, about ten minutes on a CPU core
steps: 1200
data: {batch_size: 8, epoch_examples: 800}
task:
  supervision: unsupervised
  head:
    {kind: correlation, pyramid_dims: [16, 32, 48], depth: 1, match_dim: 48, hidden_dim: 48, context_dim: 32, motion_dim: 48,
     levels: 3, updates: 3, refinements: 1, first: matching, dynamics: false}
  unsupervised: {scales: 2, occlusion_from: 0.4, ignore_large_occlusion: true}
  optimization: {lr: 2.5e-3}
