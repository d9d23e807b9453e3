# TDV, small.
base: small/worlds
description: TDV, minutes on two CPU cores
method:
  name: tdv
  base_lr: 1.0e-3
  warmup_epochs: 1
  planned: 1.0
  motion: {depth: 3, heads: 4, lr_scale: 1.0}  # so few steps learn no motion at the default of 0.03
  head: {hidden: 192, bottleneck: 48, prototypes: 512}
views: {size: 64}
