# The encoder and the data of nano, which the methods of this folder share. Each of them names its own method,
# with nano's optimizer and initialisation, and has as many steps as fit into the time of nano/midway.
description: the encoder and data shared by the nano recipes; not meant to be run
steps: 2500
method: {name: dino}          # a recipe that names another method replaces this section
model:
  {image_size: 64, patch_size: 8, embed_dim: 96, depth: 3, num_heads: 3, mlp_ratio: 2, positions: rope, levels: [1]}
data:
  source: videos
  gap: {seconds: [0.15, 0.7]}
  pairs_per_visit: 1
  visits_per_step: 16
  epoch_pairs: 1600           # 100 steps
  workers: 0
  augment: device
  max_rejected: 0.5           # unusable videos are named and skipped
frame_cache: {short_side: 128, fps: 5, max_frames: 12000}
validation: {every_steps: 500, held_out: 0.1}
engine: {devices: 1, log_every: 100, checkpoint_every_steps: 500}
