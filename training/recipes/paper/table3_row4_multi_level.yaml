base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: row 3 on three levels (paper Table 3, row 4)"
model: {refinement: false, gating: false}
