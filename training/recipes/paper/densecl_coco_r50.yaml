# DenseCL on COCO's images: ResNet-50, queues of 65,536. Needs data.path: the folder of COCO's train2017.
description: DenseCL, ResNet-50, COCO, 800 epochs
epochs: 800
method:
  name: densecl
model: {timm: resnet50}
data:
  source: frames
  pairs_per_visit: 32
  visits_per_step: 8        # 256 images: 32 on each of 8 GPUs
  epoch_pairs: 118287
  workers: 10
engine: {accelerator: cuda, devices: 8}
