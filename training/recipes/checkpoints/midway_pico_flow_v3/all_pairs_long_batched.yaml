# The third stage of the long training, and most of it. With engine.devices=2, two CPU cores share a step almost without
# loss; two threads in one process gain only a quarter.
kind: flow
base: all_pairs_long_large
description: the all-pairs flow head on batches of six large collages, at a constant learning rate
steps: 6800
seed: 2
data: {batch_size: 6}
