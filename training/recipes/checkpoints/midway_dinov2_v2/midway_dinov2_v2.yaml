# Everything that makes midway_dinov2_v2 on frozen DINOv2-small, from random weights. The dynamics are pretrained on
# videos and the flow head on pixels; then both are trained together. The stages `small` and `large` are those of
# midway_pico_flow_v2. `prepare-data midway_dinov2_v2` gets the data of the bundled weights.
kind: chain
description: dynamics, a flow head that reads them, and a segmentation head for frozen DINOv2-small
license: apache-2.0
inputs:
  videos:
    description: a folder of videos, for the dynamics
    default: data/videos
    prepared: clips
  photographs:
    description: a folder of photographs, the backgrounds of the collages
    default: data/photographs
    prepared: photographs
  things:
    description: images/ and labels/ of COCO, in which only things are labelled; for collages and segmentation
    default: data/coco_things
    prepared: coco_things
  images:
    description: COCO's images
    default: data/coco/images/train2017
    prepared: coco_stuff/images
  labels:
    description: COCO-Stuff's label maps (stuffthingmaps) of these images
    default: data/coco/annotations/train2017
    prepared: coco_stuff/labels
stages:
  - {name: clips, kind: clips, recipe: mixed_clips, inputs: {videos: videos}, scales: {smoke: [count=2]}}
  - name: dynamics
    kind: pretrain
    recipe: midway_dinov2_small
    overrides: [data.source=videos, model.predictor=subpatch_warp]
    inputs: {clips: data.path}
    scales: {smoke: [steps=2]}
  - name: small
    kind: flow
    recipe: all_pairs_small
    inputs: &collages {photographs: data.collages.photographs, things: data.collages.things}
    scales: &smoke {smoke: [steps=2, evaluation.every_steps=0]}
  - {name: large, kind: flow, recipe: all_pairs_large, start: small, inputs: *collages, scales: *smoke}
  - name: flow
    kind: flow
    recipe: all_pairs_features
    start: dynamics
    inputs: {<<: *collages, large: start.head}
    scales: *smoke
  - name: segmentation
    kind: segmentation
    recipe: segmentation_coco
    overrides: [data.cache.sets_scale=false]
    start: flow
    inputs: {images: data.options.images, labels: data.options.labels, things: data.cache.partial}
    scales: {cpu: [data.cache.limit=500], smoke: [steps=2, data.cache.limit=2]}
