# CMP for VOC: ResNet-50 dilated to a stride of 8, 42,000 steps of 160 images. The paper's flow is LiteFlowNet's; any
# provider serves, and method.largest_flow goes with its frame gap and size.
# Needs data.path: a folder of videos; data.flow.weights: RAFT's.
description: CMP, ResNet-50, 42,000 steps; flow from RAFT instead of LiteFlowNet
steps: 42000
method:
  name: cmp
  milestones: [0.5714286, 0.8571429]   # 24k and 36k
model: {timm: resnet50, output_stride: 8}
data:
  source: videos
  gap: {frames: [1, 1]}
  pairs_per_visit: 2
  visits_per_step: 80       # 160 images: 10 on each of 16 GPUs
  workers: 10
  flow: {provider: raft_large}
views: {size: [320, 320], area: [0.35, 0.35]}
engine: {accelerator: cuda, devices: 8, nodes: 2}
compat: {initial_gain: true, occluded_pixels_count: true}
