# What the command `complete` runs. It sets start.weights, and the head's layers for the encoder's depth.
kind: chain
description: a pretrained network, unchanged, with heads for segmentation and optical flow
replaces: complete_groups
dtype: float32
attach_to_start: true
heads: [all_pairs_flow_head_v3]
inputs:
  labelled:
    description: images/ and labels/ with the 133 classes of COCO's panoptic task
    default: data/coco133
    prepared: coco133
  partly_labelled:
    description: other such images/ and labels/, in which only things are labelled
    default: data/coco133_things
    prepared: coco133_things
  scored:
    description: other such images/ and labels/, which are only scored
    default: data/coco133_held_out
    prepared: coco133_held_out
stages:
  - name: segmentation
    kind: segmentation
    recipe: segmentation_frozen_133
    inputs: {labelled: data.root, partly_labelled: data.cache.partial, scored: evaluation.root}
notes: |
  The segmentation head predicts the 133 classes of COCO's panoptic task. It answers with COCO-Stuff's 27 groups of them, unless `classes=` asks for others. `evaluation/segmentation/miou` below is its score for the 133 classes on held-out images.

  Unless the network had a flow head, it gets that of `midway_pico_flow_v3`. This head reads pixels only, so its scores are that checkpoint's, and say nothing about this encoder. Neither head is the paper's.

  The added heads are Apache-2.0. The 695 COCO images that `prepare-data` gets for the segmentation head are under CC-BY-2.0 or CC-BY-SA-2.0, or have no known restrictions. The flow head was trained on 620 of them, and on 700 photographs under CC-BY-2.0.
  The labels are by the annotators of COCO (Lin et al., 2014) and COCO-Stuff (Caesar et al., 2018), under CC-BY-4.0.
