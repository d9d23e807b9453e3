# DoRA on the Venice video of Walking Tours, with the released code's quirks: 8 frames that are 60 frames apart. In the
# paper an epoch takes every start frame once; here the starts of a pass are drawn, and epoch_pairs says how many there are.
# Needs data.path: the folder of the video's frames, and data.epoch_pairs: its frames less 480.
description: DoRA, ViT-S, Walking Tours Venice, 100 epochs
epochs: 100
method:
  name: dora
model: {embed_dim: 384, num_heads: 6}
data:
  source: frames
  gap: {frames: [60, 60]}   # the script's; the argument's default is 30
  pairs_per_visit: 1
  visits_per_step: 48       # 6 on each of 8 GPUs (V100), or 16 (A100)
  epoch_pairs: 100000
  workers: 10
engine: {accelerator: cuda, devices: 8, precision: fp16}
compat: {tracks_by_last_block: true, sums_leak_between_objects: true, first_local_is_skipped: true}
