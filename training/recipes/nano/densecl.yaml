# The necks and the queues are small. The crops are small and have nano's colours. Muon replaces SGD.
base: nano/base
description: DenseCL at the size of nano
steps: 10000
method:
  name: densecl
  optimizer: muon
  initial: {encoder_std: 0.08, locality: 2, patch_embedding: convolution}
  warmup_epochs: 1
  weight_decay: 0.02
  base_lr: 2.0e-3
  teacher_momentum: 0.99
  queue: 256
  neck: {hidden: 128, out: 32}
views: {size: 32, area: [0.1, 0.5], blur_probability: 0, jitter: [0.4, 0.4, 0.4, 0], grayscale_probability: 0}
