base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: row 4 with motion refined from level to level (paper Table 3, row 5)"
model: {gating: false}
