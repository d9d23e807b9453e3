kind: flow
base: paper/flow_vits
description: optical flow, only the head on a frozen network (paper Table 7)
start:
  freeze: true
