# The flow head of midway_pico_flow_v3, from random weights, on images that allow commercial use and derivatives.
# `prepare-data midway_pico_flow_v3` gets the data.
kind: chain
description: the all-pairs flow head, trained long on collages of freely licensed photographs
license: apache-2.0
inputs:
  photographs:
    description: a folder of photographs, the backgrounds of the collages
    default: data/photographs
    prepared: photographs
  things:
    description: images/ and labels/ with the classes of COCO's panoptic task; the things are cut out for the collages
    default: data/coco133
    prepared: coco133
  held_out:
    description: other such images/ and labels/, whose collages are only scored
    default: data/coco133_things
    prepared: coco133_things
stages:
  - name: small
    kind: flow
    recipe: all_pairs_long_small
    inputs: &collages {photographs: data.collages.photographs, things: data.collages.things, held_out: data.collages.held_out}
    scales: &smoke {smoke: [steps=2, evaluation.every_steps=0]}
  - {name: large, kind: flow, recipe: all_pairs_long_large, start: small, inputs: *collages, scales: *smoke}
  - {name: batched, kind: flow, recipe: all_pairs_long_batched, start: large, inputs: *collages, scales: *smoke}
  - {name: decay, kind: flow, recipe: all_pairs_long_decay, start: batched, inputs: *collages, scales: *smoke}
