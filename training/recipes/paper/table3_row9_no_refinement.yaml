# The paper does not define this row in words: here every level infers its motion again from the last encoder block.
base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: without refinement of the motion (paper Table 3, row 9)"
model: {refinement: false}
