# The decoder is narrow, an image has at most three guides, and the loss is taken at every fourth pixel. DIS replaces
# LiteFlowNet, and Muon replaces SGD.
base: nano/base
description: CMP at the size of nano
steps: 3500
method:
  name: cmp
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  base_lr: 2.0e-3
  loss_stride: 4
  milestones: []
  largest_flow: 24
  bins: 49
  background_ratio: 1.0e-3
  guide_distance: 15
  most_guides: 3
  features: 48
  decoder_width: 32
data:
  flow: {provider: dis}
  gap: {seconds: [0.15, 0.3]}   # consecutive cached frames, so that little flow has to be computed and stored
frame_cache: {flow: true}
views: {size: [64, 64], area: [0.18, 0.5]}
