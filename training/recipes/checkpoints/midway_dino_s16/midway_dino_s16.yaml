# Everything that makes midway_dino_s16 on frozen DINO ViT-S/16: the paper's dynamics from forward prediction alone, and
# then the heads that `complete` adds to any checkpoint. `prepare-data midway_dino_s16` gets the data.
kind: chain
description: the paper's dynamics for frozen DINO ViT-S/16, with heads for segmentation and flow
license: apache-2.0
attach_to_start: true
heads: [all_pairs_flow_head]
inputs:
  videos:
    description: a folder of videos, for the dynamics
    default: data/clips
    prepared: clips
  photographs:
    description: a folder of photographs, the textures of the synthetic clips
    default: data/photographs
    prepared: photographs
  stuff:
    description: images/ and labels/ of COCO-Stuff
    default: data/coco_stuff
    prepared: coco_stuff
  things:
    description: images/ and labels/ of COCO, in which only things are labelled
    default: data/coco_things
    prepared: coco_things
  held_out:
    description: other images/ and labels/ of COCO-Stuff, which are only scored
    default: data/coco_held_out
    prepared: coco_held_out
stages:
  - name: clips
    kind: clips
    recipe: mixed_clips
    overrides: [count=495]
    scales: {smoke: [count=2]}
    inputs: {videos: videos, photographs: photographs}
  - {name: dynamics, kind: pretrain, recipe: dynamics_dino_s16, inputs: {clips: data.path}, scales: {smoke: [steps=2]}}
  - name: segmentation
    kind: segmentation
    recipe: segmentation_frozen
    overrides: [data.cache.sets_scale=false]
    start: dynamics
    inputs: {stuff: data.root, things: data.cache.partial, held_out: evaluation.root}
    scales: {smoke: [steps=2, data.cache.limit=2, evaluation.every_steps=2, evaluation.limit=2]}
