# The third stage of the long training, and its longest. To share a step between two CPU cores, pass engine.devices=2.
kind: flow
base: all_pairs_long_large
description: the all-pairs flow head on batches of six large collages, at a constant learning rate
steps: 6200
seed: 2
data: {batch_size: 6}
