# The smaller set of the paper's ablations (CroCo v2's Table 11): its epochs are not known; these are as many as above.
kind: flow
base: paper/flow_vits
description: optical flow, finetuned on FlyingChairs and FlyingThings only (the paper's ablations, Table 3)
data:
  parts:
    - {name: things/train/clean, repeat: 1}
    - {name: things/train/final, repeat: 1}
    - {name: chairs/train, repeat: 1}
