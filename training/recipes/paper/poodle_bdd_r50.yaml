# PooDLe on BDD100K (32 GPUs x 4 pairs, about 30 h on 16 A100 by the authors): ResNet-50, RAFT's flow with 24 iterations.
# Needs data.path: the folder of BDD100K's training videos; data.flow.weights: RAFT's, trained on FlyingThings.
# In fp32, 4 pairs of 512x1024 keep an estimated 15 GiB of activations. engine.accumulate=2 halves that, and
# BatchNorm then sees half the batch at a time.
description: PooDLe, ResNet-50, BDD100K, 100 epochs of a 300-epoch schedule
epochs: 100
method:
  name: poodle
model: {timm: resnet50}
data:
  source: videos
  pattern: "*.mov"
  gap: {frames: [15, 30]}
  pairs_per_visit: 2
  visits_per_step: 64       # 128 pairs: 4 on each of 32 GPUs
  workers: 10
  augment: device           # flow is computed there, too
  flow: {provider: raft_large, updates: 24}
engine: {accelerator: cuda, devices: 8, nodes: 4}
