# PooDLe on the small ViT, with the synthetic scenes' ground-truth flow.
base: small/worlds
description: PooDLe, minutes on two CPU cores
method:
  name: poodle
  base_lr: 1.0e-3
  warmup_epochs: 1
  planned: 1.0
  teacher_momentum: 0.99
  subcrops: 2
  subcrop_size: 32
  head: {hidden: 192, out: 48}
views: {size: [64, 64], area: [0.5, 0.9]}
