# FlowE on BDD100K, as the port that PooDLe compares with: ResNet-50 dilated to a stride of 8, RAFT's flow with 30 iterations.
# Needs data.path: the folder of BDD100K's training videos; data.flow.weights: RAFT's, trained on FlyingThings.
# In fp32, 4 pairs of 512x1024 keep an estimated 19 GiB of activations. engine.accumulate=2 halves that, and
# BatchNorm then sees half the batch at a time.
description: FlowE, ResNet-50, BDD100K, 100 epochs of a 300-epoch schedule
epochs: 100
method:
  name: flowe
model: {timm: resnet50, output_stride: 8}
data:
  source: videos
  pattern: "*.mov"
  gap: {frames: [15, 30]}
  pairs_per_visit: 2
  visits_per_step: 64       # 128 pairs: 4 on each of 32 GPUs
  workers: 10
  augment: device           # flow is computed there, too
  flow: {provider: raft_large, updates: 30}
engine: {accelerator: cuda, devices: 8, nodes: 4}
