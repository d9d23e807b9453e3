# A segmentation head on the frozen encoder of nano, for the labelled frames of `prepare-data nano`.
#   segmentation nano/segmentation start.weights=runs/a/export
kind: segmentation
description: a small segmentation head for an export of nano, on CamVid; a minute on one CPU core
steps: 400
start: {freeze: true}
data:
  source: files
  dataset: folder
  root: data/camvid/train
  options:
    classes: [sky, building, pole, road, pavement, tree, sign, fence, car, pedestrian, bicyclist]
    ignore: [11]
  batch_size: 32
  workers: 0
  cache: {short_sides: [104, 128]}   # objects are about as large as in pretraining
task:
  head: {name: guided, layers: [1, 2], hidden_dim: 64, dropout: 0.3, max_patches: 256}
  optimization: {lr: 4.0e-3, warmup_epochs: null, warmup_steps: 20, weight_decay: 1.0, betas: [0.9, 0.99]}
engine: {devices: 1, precision: fp32, log_every: 100, checkpoint_every_steps: 400}
evaluation: {dataset: folder, root: data/camvid/val, every_steps: 400}
