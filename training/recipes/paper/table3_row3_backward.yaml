# The paper does not say which single level it uses; this is the coarsest, block 8.
base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: row 2 with backward layers (paper Table 3, row 3)"
model: {levels: [8], refinement: false, gating: false}
