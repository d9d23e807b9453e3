# DINO itself, small: views of one frame.
base: small/dino
description: single-frame DINO, minutes on two CPU cores
views: {frames: 1}
