# The paper's flow finetuning at the size of nano: the dynamics and a narrow DPT head are trained on synthetic scenes.
#   flow nano/flow start.weights=runs/a/export
kind: flow
description: a small flow head for an export of nano, on synthetic scenes; minutes on one CPU core
steps: 1000
start: {freeze_encoder: true}   # so that its features, and any segmentation head, stay as they are
data:
  batch_size: 4
  workers: 0
  render: device                # a batch at a time, which is faster
  world:
    size: [64, 64]
    motion: {displacement: [0.03, 0.3]}
task:
  head: {kind: dpt, layer_dims: [4, 32, 16, 16], feature_dim: 32, last_dim: 8, midway_entry: raw, tiled: true}
  optimization: {optimizer: muon, lr: 4.0e-3, body_scale: 0.25, warmup_epochs: null, warmup_steps: 25, clip: 1.0}
engine: {devices: 1, precision: fp32, log_every: 100, checkpoint_every_steps: 500}
evaluation: {every_steps: 500, limit: 32}
