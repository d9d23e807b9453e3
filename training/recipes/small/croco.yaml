# CroCo v2, small.
base: small/worlds
description: CroCo v2, minutes on two CPU cores
method:
  name: croco
  base_lr: 1.6e-2             # x 16/256 = 1e-3
  warmup_epochs: 1
  planned: 1.25
  decoder: {dim: 64, depth: 3, heads: 4}
views: {size: 64, area: [0.533, 0.533]}  # unscaled: 64 x 64 of 80 x 96
