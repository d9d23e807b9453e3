base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: a midway path half as wide (paper Table 5)"
model: {motion_dim: 96}
