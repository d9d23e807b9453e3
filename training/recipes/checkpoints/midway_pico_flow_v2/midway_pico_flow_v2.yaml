# Everything that makes the flow head of midway_pico_flow_v2, from random weights. Encoder and dynamics stay those of
# midway_pico. `prepare-data midway_pico_flow_v2` gets the data of the bundled weights.
kind: chain
description: the all-pairs flow head, on small and then on large collages of photographs
license: apache-2.0
inputs:
  photographs:
    description: a folder of photographs, the backgrounds of the collages
    default: data/photographs
    prepared: photographs
  things:
    description: images/ and labels/ of COCO, in which only things are labelled; they are cut out for the collages
    default: data/coco_things
    prepared: coco_things
stages:
  - name: small
    kind: flow
    recipe: all_pairs_small
    inputs: &collages {photographs: data.collages.photographs, things: data.collages.things}
    scales: &smoke {smoke: [steps=2, evaluation.every_steps=0]}
  - {name: large, kind: flow, recipe: all_pairs_large, start: small, inputs: *collages, scales: *smoke}
