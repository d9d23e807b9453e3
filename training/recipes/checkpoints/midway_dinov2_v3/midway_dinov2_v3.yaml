# What midway_dinov2_v3 adds to midway_dinov2_v2: a segmentation head from random weights. It reads only the frozen
# encoder. `prepare-data midway_dinov2_v3` gets the data.
kind: chain
description: midway_dinov2_v2 with a segmentation head for 133 classes, from freely licensed images
license: apache-2.0
inputs:
  labelled:
    description: images/ and labels/ with the 133 classes of COCO's panoptic task
    default: data/coco133
    prepared: coco133
  partly_labelled:
    description: other such images/ and labels/, in which only things are labelled
    default: data/coco133_things
    prepared: coco133_things
stages:
  - name: segmentation
    kind: segmentation
    recipe: segmentation_coco133
    overrides: [start.weights=midway_dinov2_v2]
    inputs: {labelled: data.root, partly_labelled: data.cache.partial}
    scales: {smoke: [steps=2, data.cache.limit=2]}
