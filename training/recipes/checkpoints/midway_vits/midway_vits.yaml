# The paper's ViT-S from random weights, with both of its heads: the steps of docs/paper.md. The paper trains the heads
# separately, since flow finetunes the encoder. `segmentation/export` and `flow/export` are those two networks. The last
# stage trains the linear head again on the finetuned network, so that `export` has both heads.
kind: chain
description: the paper's ViT-S, pretrained on BDD100K, with its heads for segmentation and flow
cost: >-
  Pretraining took the authors 66 hours on two A100 GPUs. They give no times for the heads: flow takes 900,000 steps of
  8 pairs, and each of the two segmentation stages 60,000 steps of 16 crops. The datasets take several terabytes, and
  docs/paper.md shows their layout. `--scale smoke` tries every stage on synthetic scenes, in a minute on a CPU.
dtype: float32
inputs:
  videos:
    description: BDD100K's 70,000 training videos (.mov), from https://www.bdd100k.com/
    default: data/bdd100k/videos/train
  bdd100k:
    description: BDD100K's images/10k/ and labels/sem_seg/, from the same place
    default: data/bdd100k
    contains: [images/10k/train, labels/sem_seg/masks/train]
  sintel: {description: MPI-Sintel, default: data/sintel}
  things: {description: "FlyingThings3D, not its subset", default: data/things}
  chairs: {description: FlyingChairs, default: data/chairs}
  tartanair: {description: TartanAir, default: data/tartanair}
synthetic_scales: [smoke]
stages:
  - name: pretrain
    kind: pretrain
    recipe: paper/bdd_vits
    inputs: {videos: data.path}
    scales:
      smoke:
        - steps=2
        - epochs=null
        - "data={source: synthetic, world: {size: [64, 64]}, visits_per_step: 2, pairs_per_visit: 1, workers: 0}"
        - "model={embed_dim: 48, depth: 2, levels: [0], motion_dim: 24, midway_depth: 1, predictor_depth: 1}"
        - "method.head={hidden: 32, prototypes: 64}"
        - "views={global_size: 32, local_size: 16, dense_size: 32}"
        - validation.every_steps=0
        - "engine={accelerator: cpu, devices: 1, precision: fp32}"
  - name: segmentation
    kind: segmentation
    recipe: paper/segmentation_bdd_linear_vits
    start: pretrain
    overrides: &two_gpus [engine.devices=2]   # as in pretraining, since all stages share the processes
    inputs: {bdd100k: data.root}
    scales: &segmentation_scales
      smoke:
        - steps=2
        - "data={source: world, dataset: null, world: {size: [32, 32]}, batch_size: 2, workers: 0}"
        - "engine={accelerator: cpu, devices: 1, precision: fp32}"
  - name: flow
    kind: flow
    recipe: paper/flow_vits
    start: pretrain
    overrides: *two_gpus
    inputs: {sintel: data.roots.sintel, things: data.roots.things, chairs: data.roots.chairs, tartanair: data.roots.tartanair}
    scales:
      smoke:
        - steps=2
        - epochs=null
        - "data={source: world, parts: [], world: {size: [32, 32]}, batch_size: 2, workers: 0}"
        - "task.head={layer_dims: [4, 4, 4, 4], feature_dim: 4}"
        - "engine={accelerator: cpu, devices: 1, precision: fp32}"
  - name: both_heads
    kind: segmentation
    recipe: paper/segmentation_bdd_linear_vits
    start: flow
    overrides: *two_gpus
    inputs: {bdd100k: data.root}
    scales: *segmentation_scales
