# The paper's flow finetuning (App. B.4) at the scale of midway_dino_s16: its dynamics and a narrow DPT head are trained
# on collages. `prepare-data midway_pico_flow_v2` gets the photographs and objects.
kind: flow
description: the paper's flow finetuning of midway_dino_s16 with a narrow DPT head, about half an hour on a CPU
steps: 1400
start: {weights: midway_dino_s16, freeze_encoder: true, target_path: frozen}
data:
  source: collages
  collages:
    photographs: data/photographs
    things: data/coco_things
    size: [160, 160]
    displacement: [16.0, 96.0]   # of the fastest objects; the mean over all pixels is about 11
    objects: [1, 4]
    radius: [20.0, 72.0]
  batch_size: 2
  workers: 0
task:
  # The first map has the source's features alone; with more channels for it, so short a run learns less
  head: {kind: dpt, layer_dims: [4, 32, 16, 16], feature_dim: 32, last_dim: 8, midway_entry: raw, tiled: true}
  optimization: {optimizer: muon, lr: 4.0e-3, body_scale: 0.5, warmup_epochs: null, warmup_steps: 25, clip: 1.0}
engine: {devices: 1, precision: fp32, log_every: 50, checkpoint_every_steps: 200}
