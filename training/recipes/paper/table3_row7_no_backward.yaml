base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: without backward layers (paper Table 3, row 7)"
model: {backward: false}
