# midway_pico's segmentation head: UperNet on frozen features, which leaves flow unchanged, and on the frame itself, whose
# edges identify the shapes.
kind: segmentation
description: midway_pico's segmentation head, on synthetic scenes; for one GPU
steps: 4000
start: {freeze: true}
data:
  batch_size: 64
  epoch_examples: 64000
  workers: 0
  render: device
  world: {size: [128, 160]}
task:
  head: {name: upernet, layers: [1, 3, 5, 7], channels: 128, neck: spatial_prior}
  mean_over: valid
  optimization: {lr: 1.0e-3, schedule: poly, warmup_epochs: null, warmup_steps: 200, weight_decay: 0.0, betas: [0.9, 0.999]}
engine:
  precision: auto
  log_every: 100
  checkpoint_every_steps: 2000
evaluation: {every_steps: 2000, limit: 128}
