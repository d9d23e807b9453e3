# The heads and the crops are small, the colours change less, and the loss is taken at every fourth pixel. DIS replaces
# RAFT.
base: nano/base
description: FlowE at the size of nano
steps: 4000
method:
  name: flowe
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  betas: [0.9, 0.95]
  base_lr: 1.0e-3
  loss_stride: 4
  planned: 1
  teacher_momentum: 0.99
  head: {hidden: 128, out: 32}
data:
  flow: {provider: dis}
  gap: {seconds: [0.15, 0.3]}   # consecutive cached frames, so that little flow has to be computed and stored
frame_cache: {flow: true}
views:
  {size: [32, 32], area: [0.1, 0.3], blur_probability: 0, jitter: [0.8, 0.8, 0.8, 0.05], grayscale_probability: 0.1}
