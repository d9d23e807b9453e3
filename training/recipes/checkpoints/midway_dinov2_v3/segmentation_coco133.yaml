# The segmentation head of midway_dinov2_v3. It reads only the frozen encoder.
kind: segmentation
base: segmentation_coco
description: a head for COCO's 133 panoptic classes on cached features of frozen DINOv2-small; 25 minutes on one CPU core
steps: 1200
data:
  dataset: folder
  root: data/coco133
  options: {classes: coco_panoptic}
  cache:
    partial: data/coco133_things
    first_unlisted: 80   # the first 80 classes are things
    partial_short_side: 336
    by_class: 0.5
