kind: flow
base: paper/flow_vits
description: optical flow as in paper/flow_vits, pretrained on Walking Tours Venice (paper Table 2)
start:
  weights: midway_vits_wtvenice
