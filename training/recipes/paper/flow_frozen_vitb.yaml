kind: flow
base: paper/flow_frozen_vits
description: optical flow, only the head on a frozen ViT-B network (paper Table 7)
start:
  weights: midway_vitb_bdd100k
