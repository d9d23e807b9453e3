# Trains on any folder of videos: data.path=FOLDER.
# To start from a trained flow head, add start.weights=midway_pico_flow_v3.
kind: flow
base: flow_correlation_pico
description: unsupervised flow on your videos, for one GPU; needs data.path
steps: 20000
data:
  source: videos
  crop: [256, 320]
  batch_size: 8
  epoch_examples: 8000
  workers: 8
  render: cpu
  augment: {asymmetric_probability: 0.0}
task:
  supervision: unsupervised
  warm_start: 0.0
  unsupervised: {ignore_large_occlusion: true}
  optimization: {lr: 2.0e-4, min_lr: 0.0, warmup_steps: 500}
evaluation: {every_steps: 0}
