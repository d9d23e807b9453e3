# What the command `complete` ran up to 0.2.0: a head for COCO-Stuff's 27 groups. It still runs for folders that were
# started with it.
kind: chain
description: a pretrained network, unchanged, with heads for COCO-Stuff's 27 groups and for optical flow
dtype: float32
attach_to_start: true
heads: [all_pairs_flow_head]
inputs:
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
  - name: segmentation
    kind: segmentation
    recipe: segmentation_frozen
    inputs: {stuff: data.root, things: data.cache.partial, held_out: evaluation.root}
notes: |
  The segmentation head predicts COCO-Stuff's 27 groups. `evaluation/segmentation/miou` below is its score on the held-out images.

  Unless the network had a flow head, it gets that of `midway_pico_flow_v2`. This head reads pixels only, so its scores are that checkpoint's, and say nothing about this encoder: on 15 DAVIS videos, 0.76, 0.57 and 0.71 times the error of OpenCV's DIS at 1, 4 and 8 frames apart. Neither head is the paper's.

  The added heads are Apache-2.0. Both were trained on COCO images with Creative Commons 2.0 licences. **Of the 454 that `prepare-data` gets for training, 309 allow only non-commercial use, and 157 forbid derivatives.**
  The labels are by the annotators of COCO (Lin et al., 2014) and COCO-Stuff (Caesar et al., 2018), under CC-BY-4.0.
