# The first stage of the all-pairs flow head. Small frames teach matching and refinement at a quarter of the cost.
kind: flow
description: the all-pairs flow head from random weights, on small collages
steps: 5400
start: {weights: midway_pico_fast}   # only carries the head, which reads pixels alone
data:
  source: collages
  collages: {size: [128, 224], displacement: [2.0, 80.0], objects: [2, 7], radius: [8.0, 80.0]}
  degrade: {grey: 0.08, fog: 0.06, defocus: 0.08, exposure: 0.2, reflection: 0.05, shadows: 0.08, bonnet: 0.15,
            noise: 0.3, still: 0.01}
  batch_size: 4
  workers: 1
task:
  head: {kind: all_pairs}
  gamma: 0.9
  balance: true
  occluded_weight: 0.3
  optimization: {optimizer: muon, lr: 3.0e-3, min_lr: 6.0e-4, schedule: poly, warmup_epochs: null, warmup_steps: 50,
                 betas: [0.9, 0.99], weight_decay: 0.05, clip: 1.0}
engine: {devices: 1, precision: fp32, log_every: 100, checkpoint_every_steps: 300}
evaluation: {dataset: collages, every_steps: 900, limit: 48}
