kind: flow
base: paper/flow_frozen_vits
description: optical flow, only the head on a frozen encoder and new, frozen dynamics (paper Table 7, "enc. only")
start:
  dynamics: reinitialised
