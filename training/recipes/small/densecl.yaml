# DenseCL, small, on the ViT; model.timm takes a convolutional encoder, as the paper's.
base: small/worlds
description: DenseCL, minutes on two CPU cores
method:
  name: densecl
  base_lr: 0.1
  teacher_momentum: 0.99
  queue: 1024
  neck: {hidden: 192, out: 48}
views: {size: 64}
