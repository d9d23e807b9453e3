# The paper's whole method from a real encoder: DINO ViT-S/16 is trained together with new dynamics, on a GPU.
#   pretrain midway_from_dino data.path=FOLDER
# It has not been seen to learn motion: after 200 steps of 4 pairs, its predictor still copies. Watch the validation in
# its log, or use `nano_from_dino`, whose smaller dynamics do learn motion; see docs/training.md.
base: continue
description: train DINO ViT-S/16 and new dynamics on your videos, with both of the paper's losses; one GPU
steps: 20000                  # the first 1,000 train only the new dynamics and DINO heads
start:
  weights: timm:vit_small_patch16_224.dino
  layer_decay: 0.7            # new dynamics need the paper's rate, and the pretrained blocks a lower one
method:
  warmup_epochs: 100          # 1,000 steps
