# Train a segmentation head together with the last blocks of the default encoder:
#   segmentation segmentation_finetune data.root=FOLDER data.options.classes=[road,car]
kind: segmentation
description: a linear head for your classes, with the last four blocks of DINOv2-small; 13 minutes on one CPU core
steps: 500
start: {weights: midway_dinov2_v2, unfreeze_encoder: 4}
data:
  source: files
  dataset: folder
  root: .
  pipeline: {scale: [640, 360], ratio_range: [0.75, 1.5], crop: [224, 224]}
  batch_size: 4
  workers: 0
task:
  head: {name: linear, layers: [-1]}
  mean_over: valid
  optimization: {lr: 1.0e-3, body_scale: 0.02, layer_decay: 0.9, clip: 1.0, warmup_epochs: null, warmup_steps: 50}
engine: {devices: 1, log_every: 50, checkpoint_every_steps: 100}
