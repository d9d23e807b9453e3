# Everything that makes midway_dinov2: dynamics and a segmentation head on frozen DINOv2-small, and the flow head of
# midway_pico_flow at its accurate setting. `prepare-data midway_dinov2` gets the data of the bundled weights.
# The flow head reads only pixels and starts from random weights; midway_pico merely carries it through its stages.
kind: chain
description: dynamics, flow head and segmentation head for frozen DINOv2-small
license: apache-2.0
inputs:
  videos:
    description: a folder of videos, for the dynamics and the first stages of the flow head
    default: data/videos
    prepared: clips
  images:
    description: COCO's images
    default: data/coco/images/train2017
    prepared: coco_stuff/images
  labels:
    description: COCO-Stuff's label maps (stuffthingmaps) of these images
    default: data/coco/annotations/train2017
    prepared: coco_stuff/labels
  things:
    description: further images/ and labels/ of COCO, in which only things are labelled
    prepared: coco_things
  photographs:
    description: a folder of photographs, the textures of the flow head's synthetic scenes
    prepared: photographs
stages:
  - {name: clips, kind: clips, recipe: mixed_clips, inputs: {videos: videos}, added: true}
  - name: dynamics
    kind: pretrain
    recipe: midway_dinov2_small
    overrides: [data.source=videos]
    inputs: {clips: data.path}
  - {name: small, kind: flow, recipe: flow_pyramid, inputs: &teacher {videos: data.teacher.videos}, added: true}
  - {name: large, kind: flow, recipe: flow_pyramid_last, start: small, inputs: *teacher, added: true}
  - name: coarse
    kind: flow
    recipe: flow_affine
    start: large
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
    overrides: [data.cache.sets_scale=false]
    start: dynamics
    inputs: {images: data.options.images, labels: data.options.labels, things: data.cache.partial}
    scales: {cpu: [data.cache.limit=500]}
join: [flow]
join_settings: {flow: {updates: 3}}
