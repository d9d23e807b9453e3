# The short form of nano, for trying ideas. Further steps add little to its features.
#   pretrain nano/midway data.path=VIDEOS
base: nano
description: nano in 2,500 steps, for comparing runs; 10 to 25 minutes on one CPU core
steps: 2500
