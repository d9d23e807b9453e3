# TDV on Something-Something v2: ViT-S of patches of 14, frames a quarter of a second apart. The paper takes clips of 16
# frames; two are enough for its loss, and 128 pairs are its 256 images.
# Needs data.path: the folder of the videos.
description: TDV, ViT-S, Something-Something v2, 200,000 steps
steps: 200000
method:
  name: tdv
model: {embed_dim: 384, num_heads: 6, patch_size: 14}
data:
  source: videos
  gap: {seconds: [0.25, 0.25], frames: null}
  pairs_per_visit: 8
  visits_per_step: 16
  workers: 10
engine: {accelerator: cuda, devices: 2}
