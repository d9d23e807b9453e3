# Everything that makes midway_pico_flow, whose head is also that of midway_dinov2 and midway_vits_flow. The bundled
# weights are of `--scale cpu photographs=PHOTOS`, with the photographs that the card names.
kind: chain
description: the affine flow head, finetuned from the pyramid head of midway_pico_fast
license: apache-2.0
inputs:
  photographs: {description: "a folder of photographs, the textures of the synthetic scenes"}
stages:
  - name: coarse
    kind: flow
    recipe: flow_affine
    inputs: &textures {photographs: data.world.textures.photographs}
    scales: {cpu: []}
  - {name: fine, kind: flow, recipe: flow_affine_fine, start: coarse, inputs: *textures}
  - {name: both, kind: flow, recipe: flow_affine_both, start: fine, inputs: *textures}
  - {name: decay, kind: flow, recipe: flow_affine_decay, start: both, inputs: *textures}
  - {name: tiny, kind: flow, recipe: flow_affine_tiny, start: decay, inputs: *textures}
  - {name: coarse_last, kind: flow, recipe: flow_affine_coarse_last, start: tiny, inputs: *textures}
  - {name: flow, kind: flow, recipe: flow_affine_last, start: coarse_last, inputs: *textures}
