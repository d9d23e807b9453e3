# UFlow's numbers for Sintel (Jonschkowski et al. 2020): smoothness of first order, occlusion by where the backward flow leads.
kind: flow
base: flow_unsupervised_videos
description: unsupervised flow on Sintel; needs data.roots.sintel
steps: 100000
data:
  source: files
  parts: [{name: sintel/subtrain/clean}, {name: sintel/subtrain/final}]
  crop: [384, 768]
  batch_size: 4
  augment: {vertical_flip: 0.5}
task:
  unsupervised: {smoothness: 4.0, smoothness_order: 1, occlusion: wang, ignore_large_occlusion: false}
evaluation: {dataset: [sintel/subval/clean, sintel/subval/final], every_steps: 5000, keep_best: flow/epe}
