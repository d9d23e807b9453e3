# UFlow's numbers for KITTI (Jonschkowski et al. 2020): smoothness of second order, occlusion by flow there and back.
kind: flow
base: flow_unsupervised_videos
description: unsupervised flow on KITTI; needs data.roots.kitti2012 and data.roots.kitti2015
steps: 100000
data:
  source: files
  parts: [{name: kitti2012/train}, {name: kitti2015/subtrain}]
  crop: [320, 896]
  batch_size: 4
task:
  unsupervised: {smoothness: 2.0, smoothness_order: 2, occlusion: brox, ignore_large_occlusion: false}
evaluation: {dataset: kitti2015/subval, every_steps: 5000, keep_best: flow/epe}
