# The segmentation head that `complete` trains. `prepare-data complete` gets its data.
kind: segmentation
base: segmentation_coco133
description: a head for COCO's 133 panoptic classes on any frozen encoder, scored on held-out images; runs on a CPU
start: {weights: midway_vits_bdd100k}
data:
  cache: {short_sides: [384, 288], partial_short_side: 384}
evaluation: {dataset: folder, root: data/coco133_held_out, every_steps: 1200}
engine: {checkpoint_every_steps: 200}
