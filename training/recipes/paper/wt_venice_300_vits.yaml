# Its weights are not published. What the paper measures with them: paper/flow_wt_vits, paper/segmentation_ade20k_upernet_vits
# and paper/segmentation_wt_sem_upernet_vits with start.weights=FOLDER, the export of this run.
base: paper/wt_venice_vits
description: Midway, ViT-S, Walking Tours Venice, 300 epochs of 80 pairs per step (Table 8 says 200; paper Table 4)
epochs: 300
