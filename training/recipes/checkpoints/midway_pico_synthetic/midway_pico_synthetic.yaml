# Everything that makes midway_pico_synthetic. `--scale cpu` takes one core a hundred minutes, and is what the package
# comes with: a smaller network (8x8 patches of 8 pixels), smaller scenes, batches and runs.
kind: chain
description: the small checkpoint with encoder, dynamics, flow head and segmentation head, from synthetic scenes alone
license: apache-2.0
stages:
  - name: pretrain
    kind: pretrain
    recipe: synthetic_pico
    scales:
      cpu:
        - steps=5000
        - engine.precision=fp32
        - engine.checkpoint_every_steps=500
        - >-
          model={image_size: 64, patch_size: 8, embed_dim: 64, depth: 3, num_heads: 4, levels: [1], num_motion_tokens: 4,
          motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 3, predictor_heads: 4,
          initializer_range: 0.08}
        # Planes here, too: motion is found in them within some 2000 steps of 16 pairs.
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
  - name: planes
    kind: flow
    recipe: flow_planes_pico
    start: pretrain
    scales:
      cpu:
        - steps=1000
        - engine.precision=fp32
        - engine.checkpoint_every_steps=400
        - data.world.size=[64,64]
        - data.world.textures.sharpness=[0.5,0.75]
        - data.batch_size=16
        - data.epoch_examples=16000
        - "task.head={layer_dims: [32, 32, 32, 32], feature_dim: 32, last_dim: 16, tiled: true}"
        - task.optimization.lr=5.0e-4     # more undoes what pretraining found
        - task.optimization.min_lr=4.0e-4
        - task.optimization.warmup_steps=50
        - "evaluation={every_steps: 200, limit: 64}"
  - name: flow
    kind: flow
    recipe: flow_synthetic_pico
    start: planes
    scales:
      cpu:
        - steps=6000
        - engine.precision=fp32
        - engine.checkpoint_every_steps=500
        - data.world.size=[64,64]
        - data.world.objects=[0,4]
        - data.world.textures.tiles=256
        # Planes' textures and larger motions among the others: small ones hardly leave a patch, and tell little.
        - "data.world.textures.weights={leaves: 5, fractal: 3, gradient: 1, grating: 1, checkers: 1, bricks: 1, patchwork: 4}"
        - data.world.motion.displacement=[0.05,0.4]
        - data.world.motion.background_shift=0.15
        - data.batch_size=16
        - data.epoch_examples=16000
        - "task.head={layer_dims: [32, 32, 32, 32], feature_dim: 32, last_dim: 16, tiled: true}"
        - task.optimization.lr=8.0e-4
        - task.optimization.warmup_steps=50
        - "evaluation={every_steps: 250, limit: 64}"
  - name: segmentation
    kind: segmentation
    recipe: segmentation_synthetic_pico
    start: flow
    scales:
      cpu:
        - steps=2000
        - engine.precision=fp32
        - data.world.size=[64,64]
        - data.world.textures.tiles=256
        - data.batch_size=16
        - data.epoch_examples=16000
        - "task.head={name: upernet, layers: [0, 1, 2, 2], channels: 64, neck: pyramid}"
        - task.optimization.lr=3.0e-3
        - task.optimization.warmup_steps=50
        - "evaluation={every_steps: 250, limit: 64}"
