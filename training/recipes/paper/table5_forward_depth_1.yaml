base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: a forward predictor with one layer (paper Table 5)"
model: {predictor_depth: 1}
