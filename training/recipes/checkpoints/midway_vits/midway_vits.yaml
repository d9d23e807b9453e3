# The paper's ViT-S from random weights, with both of its heads and their scores; see docs/paper.md.
# The paper trains the heads separately, since flow finetunes the encoder. `segmentation/export` and `flow/export` are
# those two networks. The last stage trains the linear head again on the finetuned network, so that `export` has both.
kind: chain
description: the paper's ViT-S, pretrained on BDD100K, with its heads for segmentation and flow
cost: >-
  Pretraining took the authors 66 hours on two A100 GPUs. They give no times for the heads: flow takes 900,000 steps of
  8 pairs, and each of the two segmentation stages 60,000 steps of 16 crops. The datasets take several terabytes, and
  docs/paper.md shows their layout. `--scale smoke` tries every stage on synthetic scenes, in a minute on a CPU.
paper: Hoang & Ren (arXiv 2510.05558), Table 1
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
    inputs: {videos: data.path, bdd100k: validation.labels}
    samples: 70000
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
    overrides: &segmentation_overrides
      - engine.devices=2   # as in pretraining, since all stages share the processes
      - "evaluation={every_steps: 10000, dataset: bdd100k/val, limit: 32}"
    inputs: {bdd100k: data.root}
    samples: 7000
    benchmarks:
      - dataset: bdd100k/val
        samples: 1000
        paper: {miou: 39.7, accuracy: 90.3}
        note: >-
          No stage trains on the labels of bdd100k/val. But BDD100K's 10K images partly come from its videos, so
          pretraining may have seen some of these scenes, as the paper's may have.
    scales: &segmentation_scales
      smoke:
        - steps=2
        - "data={source: world, dataset: null, world: {size: [32, 32]}, batch_size: 2, workers: 0}"
        - "evaluation={dataset: world, limit: 2}"
        - "engine={accelerator: cpu, devices: 1, precision: fp32}"
  - name: flow
    kind: flow
    recipe: paper/flow_vits
    start: pretrain
    overrides:
      - engine.devices=2
      - "evaluation={every_steps: 50000, dataset: sintel/subval/clean, limit: 98}"
    inputs: {sintel: data.roots.sintel, things: data.roots.things, chairs: data.roots.chairs, tartanair: data.roots.tartanair}
    samples: 793052
    benchmarks:   # CroCo v2's splits and overlap, whose protocol the paper follows (App. B.4)
      - dataset: things/test1024/clean
        samples: 1024
        overlap: 0.9
        paper: {epe: 7.3}
        note: >-
          Flow is scored in tiles that overlap by 0.9, on CroCo v2's 1,024 test pairs of FlyingThings. The paper follows
          that protocol, but does not say which pairs it scores.
      - {dataset: things/test1024/final, samples: 1024, overlap: 0.9, paper: {epe: 6.8}}
      - dataset: sintel/subval/clean
        samples: 98
        overlap: 0.9
        paper: {epe: 4.1}
        note: >-
          sintel/subval is two scenes of Sintel's training set, and not its test set. The stage flow trains on the other
          21 scenes of that film, but on none of the scored pairs.
      - {dataset: sintel/subval/final, samples: 98, overlap: 0.9, paper: {epe: 4.9}}
    scales:
      smoke:
        - steps=2
        - epochs=null
        - "data={source: world, parts: [], world: {size: [32, 32]}, batch_size: 2, workers: 0}"
        - "evaluation={dataset: world, limit: 2}"
        - "task.head={layer_dims: [4, 4, 4, 4], feature_dim: 4}"
        - "engine={accelerator: cpu, devices: 1, precision: fp32}"
  - name: both_heads
    kind: segmentation
    recipe: paper/segmentation_bdd_linear_vits
    start: flow
    overrides: *segmentation_overrides
    inputs: {bdd100k: data.root}
    samples: 7000
    benchmarks:
      - dataset: bdd100k/val
        samples: 1000
        note: >-
          The final export has the scores of flow and both_heads. The paper's figures for segmentation are those of the
          encoder before it is finetuned for flow, as in the stage segmentation.
    scales: *segmentation_scales
