# The segmentation head of midway_dinov2. data.root is COCO 2017 with COCO-Stuff's label maps.
kind: segmentation
description: a head for COCO-Stuff's 27 groups on cached features of frozen DINOv2-small; minutes on one CPU core
steps: 800
start: {weights: midway_dinov2_small, freeze: true}
data:
  source: files
  dataset: coco_stuff/train
  root: .
  batch_size: 32
  workers: 0
  cache: {first_unlisted: 12}   # the first 12 groups are things
task:
  head: {name: guided, layers: [8, 11], hidden_dim: 256, dropout: 0.3, dilations: [4, 2, 1, 4, 2, 1]}
  optimization: {lr: 2.0e-3, warmup_epochs: null, warmup_steps: 40, weight_decay: 3.0, betas: [0.9, 0.99]}
engine: {devices: 1, precision: fp32, log_every: 50, checkpoint_every_steps: 400}
