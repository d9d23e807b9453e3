# Learn from unlabelled videos to mark, in a single image, the things that move (after Guess What Moves). Needs data.path.
# The export is a checkpoint for `segment`, with the classes `background` and `moving`.
kind: moving_objects
description: learn from your videos to find moving things in single images; needs data.path; minutes on a CPU
steps: 300
start: {weights: midway_dinov2_v3}
data: {source: videos, flow_model: midway_pico_flow_v3}
task:
  optimization: {lr: 3.0e-3, warmup_epochs: 0, weight_decay: 0.01, betas: [0.9, 0.999]}
