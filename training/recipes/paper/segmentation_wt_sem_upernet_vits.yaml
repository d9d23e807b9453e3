# 4 crops a step are PooDLe's words for WT-Sem; 160,000 steps are iBOT's. The released Walking Tours recipe names its
# evaluation by one GPU, 60,000 steps of 4 crops (steps=60000). It is not known which was used.
kind: segmentation
base: paper/segmentation_ade20k_upernet_vits
description: Walking Tours segmentation (WT-Sem), UperNet, fully finetuned, 160,000 steps at batch size 4 (or 60,000; paper Table 2)
data: {dataset: wt_sem/train, batch_size: 4}
