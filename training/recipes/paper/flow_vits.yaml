# Flow finetuning of ViT-S as in the paper (App. B.4). The crop, the tiles, the head's inputs and the frozen target path
# follow the authors' decoder as released with TDV (arXiv 2606.15956); we infer that the paper's tables used the same.
# For CroCo v2's crop and a trained target path: data.crop=[320,384] start.target_path=shared task.head.midway_entry=projected
kind: flow
base: paper/flow_mixture
description: optical flow, finetuned on TartanAir, Sintel, FlyingThings and FlyingChairs (paper Tables 1 and 2)
start: {target_path: frozen}
data: {crop: [224, 224]}
task:
  head: {midway_entry: raw, tiled: true}
