# The paper's ablations: BDD100K for 100 epochs on 2 x A100 (24 h by the authors), this one with every component. Measured
# by paper/segmentation_bdd_linear_vits and paper/flow_ablation_vits, each with start.weights=FOLDER, the export of the run;
# for rows without backward layers the former with task.head.features=encoder, too.
base: paper/bdd_vits
description: "ablation, BDD100K, 100 epochs: Midway with all its components (paper Table 3, row 6)"
epochs: 100
method:
  initial: {independent_encoder: true}    # so that all rows start from the same encoder
