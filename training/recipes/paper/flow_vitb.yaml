kind: flow
base: paper/flow_vits
description: optical flow as in paper/flow_vits, with ViT-B (paper Table 1)
start:
  weights: midway_vitb_bdd100k
