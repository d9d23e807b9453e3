# Everything that makes midway_dinov2_v3 on frozen DINOv2-small, from random weights. The dynamics are pretrained on
# videos and the flow head on pixels; then both are trained together. The stages from `small` to `decay` are those of
# midway_pico_flow_v3. `prepare-data midway_dinov2_v3` gets the data of the bundled weights.
kind: chain
description: dynamics, a flow head that reads them, and a head for 133 classes, from freely licensed images and videos
license: apache-2.0
inputs:
  videos:
    description: a folder of videos, for the dynamics
    default: data/videos
    prepared: clips
  photographs:
    description: a folder of photographs, the backgrounds of the synthetic clips and of the collages
    default: data/photographs
    prepared: photographs
  labelled:
    description: images/ and labels/ with the 133 classes of COCO's panoptic task; for collages and segmentation
    default: data/coco133
    prepared: coco133
  partly_labelled:
    description: other such images/ and labels/, in which only things are labelled; their collages are only scored
    default: data/coco133_things
    prepared: coco133_things
stages:
  - name: clips
    kind: clips
    recipe: mixed_clips
    inputs: {videos: videos, photographs: photographs}
    scales: {smoke: [count=2]}
  - name: dynamics
    kind: pretrain
    recipe: midway_dinov2_small
    overrides: [data.source=videos, model.predictor=subpatch_warp]
    inputs: {clips: data.path}
    scales: {smoke: [steps=2]}
  - name: small
    kind: flow
    recipe: all_pairs_long_small
    inputs: &collages
      photographs: data.collages.photographs
      labelled: data.collages.things
      partly_labelled: data.collages.held_out
    scales: &smoke {smoke: [steps=2, evaluation.every_steps=0]}
  - {name: large, kind: flow, recipe: all_pairs_long_large, start: small, inputs: *collages, scales: *smoke}
  - {name: batched, kind: flow, recipe: all_pairs_long_batched, start: large, inputs: *collages, scales: *smoke}
  - {name: decay, kind: flow, recipe: all_pairs_long_decay, start: batched, inputs: *collages, scales: *smoke}
  - name: flow
    kind: flow
    recipe: all_pairs_long_features
    start: dynamics
    inputs: {<<: *collages, decay: start.head}
    scales: *smoke
  - name: segmentation
    kind: segmentation
    recipe: segmentation_coco133
    overrides: [data.cache.sets_scale=false]
    start: flow
    inputs: {labelled: data.root, partly_labelled: data.cache.partial}
    scales: {smoke: [steps=2, data.cache.limit=2]}
