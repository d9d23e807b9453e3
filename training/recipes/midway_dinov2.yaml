# Everything that makes midway_dinov2: dynamics and a segmentation head on frozen DINOv2-small, and the flow head of
# midway_pico_flow at its accurate setting. The cards name the data of the bundled weights.
kind: chain
description: dynamics, flow head and segmentation head for frozen DINOv2-small
license: apache-2.0
inputs:
  videos: {default: data/videos, description: "a folder of videos, for the dynamics"}
  images: {default: data/coco/images/train2017, description: "COCO's images"}
  labels: {default: data/coco/annotations/train2017, description: "COCO-Stuff's label maps (stuffthingmaps) of these images"}
  things: {description: "further images/ and labels/ of COCO, in which only things are labelled"}
  photographs: {description: "a folder of photographs, the textures of the flow head's synthetic scenes"}
stages:
  - name: dynamics
    kind: pretrain
    recipe: midway_dinov2_small
    overrides: [data.source=videos]
    inputs: {videos: data.path}
  - name: coarse
    kind: flow
    recipe: flow_affine
    inputs: &textures {photographs: data.world.textures.photographs}
  - {name: fine, kind: flow, recipe: flow_affine_fine, start: coarse, inputs: *textures}
  - {name: both, kind: flow, recipe: flow_affine_both, start: fine, inputs: *textures}
  - {name: decay, kind: flow, recipe: flow_affine_decay, start: both, inputs: *textures}
  - {name: tiny, kind: flow, recipe: flow_affine_tiny, start: decay, inputs: *textures}
  - {name: coarse_last, kind: flow, recipe: flow_affine_coarse_last, start: tiny, inputs: *textures}
  - {name: flow, kind: flow, recipe: flow_affine_last, start: coarse_last, inputs: *textures}
  - name: segmentation
    kind: segmentation
    recipe: segmentation_coco
    start: dynamics
    inputs: {images: data.options.images, labels: data.options.labels, things: data.cache.partial}
    scales: {cpu: [data.cache.limit=500]}
join: [flow]
join_settings: {flow: {updates: 3}}
