# Everything that makes midway_pico_fast. `prepare-data midway_pico_fast` gets the clips of the bundled weights; without
# videos, the head learns from synthetic scenes alone.
kind: chain
description: midway_pico's encoder and dynamics with a fast flow head that is trained from random weights
license: apache-2.0
inputs:
  videos:
    description: a folder of videos, which midway_pico labels
    prepared: clips
stages:
  - name: small
    kind: flow
    recipe: flow_pyramid
    inputs: &teacher {videos: data.teacher.videos}
    scales: {cpu: []}
  - name: large               # frames with one more level of the pyramid, down to a rate of 0
    kind: flow
    recipe: flow_pyramid_last
    start: small
    inputs: *teacher
    scales: {cpu: []}
