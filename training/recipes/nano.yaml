# A small Midway Network that learns from random weights, on your videos alone:
#   pretrain nano data.path=VIDEOS
# At this size, the paper's recipe only learns to blur. This one keeps its two losses, and differs in these ways:
# - The dynamics predict whitened features (projection_dim). The whitening follows the teacher's statistics
#   (projection_momentum), because the encoder changes.
# - Attention starts local, in the encoder (locality) and in the dynamics (local_attention). Random signs keep
#   appearance out of the latents, as in midway_dino_s16.
# - The two frames are shifted against each other by up to two patches (dense_shift), which adds camera motion.
# - At first both are the same frame, and the dynamics do not train the encoder (shift_only_steps). Until they find
#   motion, the encoder would lower their loss by smoothing its features.
# - The encoder has rotary positions, which `locality` needs, and the optimizer is Muon.
# The run first decodes its frames into the run directory (frame_cache). `recipes --show nano` explains every key.
description: learn features and motion from random weights on your videos; 45 minutes on one CPU core
steps: 7000
method:
  name: midway
  optimizer: muon
  base_lr: 3.2e-2             # x 16/256 = 2e-3
  min_lr: 1.0e-4
  dynamics_lr_scale: 2.5
  betas: [0.9, 0.95]
  warmup_epochs: 1            # 100 steps
  weight_decay: 0.02
  weight_decay_end: 0.02
  teacher_momentum: 0.99
  drop_path: 0.0
  freeze_last_layer_epochs: 0
  head: {hidden: 128, bottleneck: 32, prototypes: 256}
  initial: {encoder_std: 0.08, locality: 2, local_attention: true, steering_std: 0.15, independent_encoder: true}
  projection_momentum: 0.98
  shift_only_steps: 300
  dynamics_every: 2
  augmentation: {window: [1, 1], camera_shift: 0, pasted: 0}    # views.dense_shift takes its place
model:
  image_size: 64
  patch_size: 8
  embed_dim: 96
  depth: 3
  num_heads: 3
  mlp_ratio: 2
  positions: rope
  levels: [1]
  projection_dim: 32
  position_dim: 18
  motion_dim: 50              # the sum of the two above
  num_motion_tokens: 16
  midway_depth: 2
  predictor_depth: 2
  midway_heads: 1
  backward_heads: 1
  predictor_heads: 1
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
views:
  initial_area: [0.05, 0.2]
  global_count: 1
  global_size: 32
  local_count: 1
  local_size: 16
  local_area: [0.1, 0.4]
  jitter: [0.4, 0.4, 0.4, 0]
  grayscale_probability: 0
  global_1: {blur: 0, solarize: 0}
  local: {blur: 0, solarize: 0}
  dense_size: 64
  dense_shift: 16
  dense_area: [0.18, 0.5]
  dense_color: false
validation: {every_steps: 500, held_out: 0.1}
engine: {devices: 1, log_every: 100, checkpoint_every_steps: 500}
