# Continue pretraining released weights on your own videos, on a GPU:
#   pretrain continue data.path=FOLDER start.weights=midway_vitb_bdd100k
# With start.weights=midway_dino_s16 it trains that checkpoint's own dynamics.
# Of midway_dinov2_v3 it takes only the encoder, because those dynamics have another design.
# docs/training.md says how far these settings have been tested.
description: continue pretraining the released ViT-S (or another checkpoint) on your videos; 1,000 steps on one GPU
steps: 1000
start:
  weights: midway_vits_bdd100k
  layer_decay: 0.8
method:
  name: midway
  base_lr: 5.0e-4             # x 64/256 = 1.25e-4, a third of its pretraining rate
  warmup_epochs: 5            # 50 steps
  teacher_momentum: 0.99      # low, so that the teacher (used for features) catches up within a few hundred steps
  weight_decay_end: 0.04
  freeze_last_layer_epochs: 0
data:
  source: videos
  gap: {frames: null, seconds: [0.5, 1.0]}
  pairs_per_visit: 4
  visits_per_step: 16
  epoch_pairs: 640            # 10 steps
  workers: 8
validation: {every_steps: 100, held_out: 0.2}
engine:
  precision: auto
  checkpoint_every_steps: 200
  log_every: 20
