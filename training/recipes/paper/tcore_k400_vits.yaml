# T-CoRe on Kinetics-400, about 20 decoded frames a video, with the released code's quirks: ViT-S with 4 registers. An
# "epoch" is 936 steps of 256 clips.
# Needs data.path: a folder with one folder of frames per video.
description: T-CoRe, ViT-S, Kinetics-400, 400 epochs of 936 steps
epochs: 400
method:
  name: tcore
  warmup_epochs: 10         # the script's is 20
model: {embed_dim: 384, num_heads: 6, num_registers: 4, layer_scale: 1.0e-5}
data:
  source: frames
  pairs_per_visit: 1
  visits_per_step: 256      # 64 on each of 4 GPUs
  epoch_pairs: 239616       # 936 x 256, of 239,789 videos
  workers: 10
engine: {accelerator: cuda, devices: 4, precision: fp16}
compat: {blur_probability_inverted: true, antialiased_positions: true, uniform_drop_path: true}
