# Everything that makes the flow head of midway_pico_flow, midway_dinov2 and midway_vits_flow, from random weights.
# Encoder and dynamics stay those of midway_pico. `prepare-data midway_pico_flow` gets the data of the bundled weights.
kind: chain
description: the affine flow head, finetuned from a pyramid head that is trained first
license: apache-2.0
inputs:
  videos:
    description: a folder of videos, which midway_pico labels for the first two stages
    prepared: clips
  photographs:
    description: a folder of photographs, the textures of the synthetic scenes
    prepared: photographs
stages:
  - {name: small, kind: flow, recipe: flow_pyramid, inputs: &teacher {videos: data.teacher.videos}, added: true}
  - {name: large, kind: flow, recipe: flow_pyramid_last, start: small, inputs: *teacher, added: true}
  - name: coarse
    kind: flow
    recipe: flow_affine
    start: large
    inputs: &textures {photographs: data.world.textures.photographs}
    scales: {cpu: []}
  - {name: fine, kind: flow, recipe: flow_affine_fine, start: coarse, inputs: *textures}
  - {name: both, kind: flow, recipe: flow_affine_both, start: fine, inputs: *textures}
  - {name: decay, kind: flow, recipe: flow_affine_decay, start: both, inputs: *textures}
  - {name: tiny, kind: flow, recipe: flow_affine_tiny, start: decay, inputs: *textures}
  - {name: coarse_last, kind: flow, recipe: flow_affine_coarse_last, start: tiny, inputs: *textures}
  - {name: flow, kind: flow, recipe: flow_affine_last, start: coarse_last, inputs: *textures}
