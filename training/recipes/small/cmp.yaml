# CMP on the small ViT, with the synthetic scenes' ground-truth flow.
base: small/worlds
description: CMP, minutes on two CPU cores
method:
  name: cmp
  base_lr: 0.05
  largest_flow: 16
  bins: 33
  background_ratio: 1.0e-3
  guide_distance: 9
  features: 64
  decoder_width: 32
views: {size: [64, 64], area: [0.5, 0.9]}
