# The paper does not say which single level it uses; this is the coarsest, block 8.
base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: on one level (paper Table 3, row 8)"
model: {levels: [8]}
