base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: a midway path with two layers (paper Table 5)"
model: {midway_depth: 2}
