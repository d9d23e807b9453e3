# The paper does not say what its base model is; its columns make it the one without the dynamics' loss. Its flow is
# finetuned with new dynamics: start.weights=FOLDER start.dynamics=reinitialised.
base: paper/table3_row6_full
description: "ablation, BDD100K, 100 epochs: two-frame DINO, inferred to be the base model (paper Table 3, row 1)"
method:
  name: dino
