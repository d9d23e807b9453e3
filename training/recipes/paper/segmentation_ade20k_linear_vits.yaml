# 60,000 steps of 16 crops are the readout's on BDD100K, as PooDLe does; the released Walking Tours recipe names an
# evaluation of 60,000 steps of 4 crops (data.batch_size=4). It is not known which was used.
kind: segmentation
base: paper/segmentation_bdd_linear_vits
description: ADE20K segmentation, one linear layer on frozen features (paper Table 6)
start: {weights: midway_vits_wtvenice}
data:
  dataset: ade20k/train
  pipeline: {scale: [2048, 512], crop: [512, 512]}
