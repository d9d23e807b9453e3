# Like small/flow_correlation, without ground truth. The head starts from feature matches, because the photometric loss
# only has useful gradients within a pixel or two. It reads only the frames, not the untrained dynamics.
kind: flow
base: small/flow_correlation
description: unsupervised flow on synthetic scenes, about ten minutes on one CPU core
steps: 1200
data: {batch_size: 8, epoch_examples: 800}
task:
  supervision: unsupervised
  head:
    {kind: correlation, pyramid_dims: [16, 32, 48], depth: 1, match_dim: 48, hidden_dim: 48, context_dim: 32, motion_dim: 48,
     levels: 3, updates: 3, refinements: 1, first: matching, dynamics: false}
  unsupervised: {scales: 2, occlusion_from: 0.4, ignore_large_occlusion: true}
  optimization: {lr: 2.5e-3}
