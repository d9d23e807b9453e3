# CroCo v2's protocol, which the paper's flow follows: after every epoch the end-point error on Sintel's sub-validation, the
# mean of its two passes, in tiles that overlap by 0.7; the best weights are what is exported. Whether the paper's numbers
# are of best or of last weights is not said.
kind: flow
base: paper/flow_vits
description: optical flow as in paper/flow_vits, keeping the best epoch on Sintel's subval split (as in CroCo v2)
evaluation:
  every_steps: 3750           # an epoch
  dataset: [sintel/subval/clean, sintel/subval/final]
  limit: 98
  overlap: 0.7
  keep_best: flow/epe
