# The training data of midway_dinov2_small, which `reproduce midway_dinov2` makes from its videos.
kind: clips
description: clips of four frames, half of them synthetic scenes and half excerpts of real videos
videos: data/videos
count: 330
