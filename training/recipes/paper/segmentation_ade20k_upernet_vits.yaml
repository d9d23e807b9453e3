# iBOT's finetuning, which the paper follows: 160,000 steps of 16 crops, layer decay 0.9, drop path 0.1. The released
# Walking Tours recipe names its evaluation otherwise: one GPU, 60,000 steps of 4 crops (steps=60000 data.batch_size=4).
# It is not known which was used.
kind: segmentation
description: ADE20K segmentation, UperNet, fully finetuned, 160,000 steps at batch size 16 (or 60,000 at 4; paper Table 2)
steps: 160000
start:
  weights: midway_vits_wtvenice
  drop_path: 0.1
data:
  source: files
  dataset: ade20k/train
  pipeline: {scale: [2048, 512], crop: [512, 512]}
  batch_size: 16
  workers: 8
task:
  head: {name: upernet, features: encoder, layers: [3, 5, 7, 11], channels: 384, dropout: 0.1, slide: [512, 341]}
  optimization: {lr: 3.0e-5, schedule: poly, warmup_epochs: null, warmup_steps: 1500, warmup_start: 1.0e-6,
                 weight_decay: 0.05, betas: [0.9, 0.999], layer_decay: 0.9}
