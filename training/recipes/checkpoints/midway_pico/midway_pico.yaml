# Everything that makes midway_pico. `--scale cpu` is what the package comes with, some three hours on two cores with bfloat16.
# `--scale gpu` is the full one: a larger network, larger scenes, batches and runs.
kind: chain
description: the small checkpoint with encoder, dynamics, correlation flow head and segmentation head, from synthetic scenes alone
license: apache-2.0
stages:
  - name: pretrain
    kind: pretrain
    recipe: synthetic_pico
    scales:
      gpu: []
      cpu:
        - steps=5000
        - engine.precision=fp32
        - engine.checkpoint_every_steps=500
        - >-
          model={image_size: 64, patch_size: 8, embed_dim: 64, depth: 3, num_heads: 4, levels: [1], num_motion_tokens: 4,
          motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4,
          initializer_range: 0.08}
        # Planes: motion is found in them within some 2000 steps of 16 pairs.
        - >-
          data.world={size: [64, 64], objects: [0, 0], ground_probability: 0.0, wall_probability: 0.0, tilt: 0.0,
          textures: {tiles: 256, tile_size: 128, sharpness: [0.5, 1.0], recolor: 0.0, weights: {patchwork: 1.0}},
          motion: {displacement: [0.5, 0.5], background_shift: 0.25, camera_shift: 0.0, camera_forward: 0.0,
          camera_turn: 0.0, camera_roll: 0.0, camera_zoom: 0.0},
          effects: {shading: 0.0, blur_probability: 0.0, lighting_probability: 0.0, noise_probability: 0.0}}
        - data.pairs_per_visit=4
        - data.visits_per_step=4
        - data.epoch_pairs=800
        - method.base_lr=1.6e-2     # x 16/256 = 1e-3
        - method.min_lr=3.0e-4
        - method.weight_decay_end=0.04
        - method.teacher_momentum=0.998
        - "method.head={hidden: 128, bottleneck: 32, prototypes: 256}"
        - "views={global_size: 48, local_size: 32, local_count: 1, dense_size: 64, initial_area: null, dense_area: [1.0, 1.0],
          dense_color: false}"
        - "probes={every_steps: 500, worlds: 32, size: 64, perturbation_worlds: 16, dense: false}"
  - name: flow_small
    kind: flow
    recipe: flow_correlation_pico
    start: pretrain
    scales:
      gpu: []
      cpu:
        - steps=3400
        - engine.checkpoint_every_steps=400
        - data.render=cpu
        - data.workers=1
        - data.prefetch=8
        - data.world.size=[96,128]
        - data.batch_size=8
        - data.epoch_examples=16000
        - task.head.encoder_side=96
        - task.optimization.warmup_steps=100
        - "evaluation={every_steps: 400, limit: 32}"
  - name: segmentation
    kind: segmentation
    recipe: segmentation_synthetic_pico
    start: flow_small
    scales:
      gpu: []
      cpu:
        - steps=3000
        - data.render=cpu
        - data.workers=1
        - data.prefetch=8
        - engine.checkpoint_every_steps=250
        - data.world.textures.tiles=256
        - data.batch_size=12
        - data.epoch_examples=12000
        - "task.head={name: upernet, layers: [0, 1, 2, 2], channels: 64, neck: spatial_prior}"
        - task.optimization.lr=2.0e-3
        - task.optimization.warmup_steps=100
        - "evaluation={every_steps: 500, limit: 64}"
  - name: flow_middle
    kind: flow
    recipe: flow_correlation_pico_middle
    start: flow_small
    scales:
      gpu: []
      cpu:
        - steps=2400
        - engine.checkpoint_every_steps=400
        - data.render=cpu
        - data.workers=1
        - data.prefetch=8
        - data.world.size=[128,160]
        - data.batch_size=8
        - data.epoch_examples=16000
        - "evaluation={every_steps: 400, limit: 32}"
  - name: dynamics
    kind: flow
    recipe: flow_correlation_pico_dynamics
    start: flow_middle
    scales:
      gpu: []
      cpu:
        - steps=1600
        - engine.checkpoint_every_steps=400
        - data.render=cpu
        - data.workers=1
        - data.prefetch=8
        - data.world.size=[64,64]
        - data.batch_size=16
        - data.epoch_examples=16000
        - task.head.encoder_side=96
        - "evaluation={every_steps: 400, limit: 32}"
  - name: flow
    kind: flow
    recipe: flow_correlation_pico_last
    start: dynamics
    scales:
      gpu: []
      cpu:
        - steps=1500
        - engine.checkpoint_every_steps=200
        - data.render=cpu
        - data.workers=1
        - data.prefetch=8
        - data.world.size=[192,256]
        - task.updates=4            # one more than the head takes afterwards
        - task.head.updates=3
        - task.head.encoder_side=96
        - data.batch_size=6
        - data.epoch_examples=15600
        - "evaluation={every_steps: 400, limit: 32}"
join: [segmentation]
