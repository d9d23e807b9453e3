# Any folder of videos: data.path=FOLDER. To continue from flow that works: start.weights=midway_pico; `midway-hub adapt-flow` does that
# to one video in minutes.
kind: flow
base: flow_correlation_pico
description: flow learned from your own videos without ground truth, for one GPU; needs data.path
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
