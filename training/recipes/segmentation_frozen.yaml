# The segmentation head of midway_dino_s16 and of the chain `complete_groups`. `prepare-data complete_groups` gets its data.
kind: segmentation
base: segmentation_coco
description: a head for COCO-Stuff's 27 groups on any frozen encoder, scored on held-out images; minutes on a CPU
start: {weights: midway_vits_bdd100k}
data:
  dataset: folder
  root: data/coco_stuff
  options: {classes: coco_stuff, encoding: coco_stuff}
  cache: {partial: data/coco_things, short_sides: [384, 288], partial_short_side: 320}
evaluation: {dataset: folder, root: data/coco_held_out, every_steps: 800}
engine: {checkpoint_every_steps: 200}
