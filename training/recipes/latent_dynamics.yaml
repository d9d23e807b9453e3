# Midway's dynamics on a frozen pretrained encoder. Cache its features once, then train on them:
#   cache-features latent_dynamics data.source=videos data.path=VIDEOS -o features --fps 5
#   pretrain latent_dynamics data.source=features data.path=features
description: the paper's dynamics on a frozen encoder (DINOv2 ViT-S by default)
epochs: 100
method:
  name: latent_dynamics
model: {encoder: "timm:vit_small_patch14_dinov2.lvd142m"}   # or transformers:ID, midway:NAME
data:
  gap: {seconds: [0.5, 1.0]}
  pairs_per_visit: 5
  visits_per_step: 40
validation: {every_steps: 500}
views: {size: 224}                  # whole patches of the encoder; [224, 392] for wide frames
