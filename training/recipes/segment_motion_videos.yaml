# What moves in your own videos, from the small segmenter that comes with the package. Needs data.path: a folder of videos.
# It is experimental: for real footage, use the recipe guess_what_moves.
# A larger encoder sees more: start.weights=midway_vits_bdd100k (or timm:vit_small_patch8_224.dino, ...) with
# task.decoder.layers=[5,7,9,11], on a GPU.
kind: segment_motion
description: moving-object segmentation learned from your videos, without labels; needs data.path
steps: 2000
start: {weights: motion_segmenter_pico}
data:
  source: videos
  size: [128, 224]
  pairs_per_visit: 4
  visits_per_step: 1
  flow: {provider: "midway:midway_pico"}
task:
  optimization:
    {lr: 2.0e-3, schedule: poly, warmup_epochs: null, warmup_steps: 100, weight_decay: 0.01, betas: [0.9, 0.999],
     body_scale: 0.1, clip: 1.0}
engine: {log_every: 20, checkpoint_every_steps: 200}
