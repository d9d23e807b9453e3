# CroCo v2 on BDD100K's pairs, as Midway is compared with it: ViT-S, a decoder of 12 x 192 (7.35 M parameters, derived from
# the reported 7.2 M and 6.9 GMAC). 125 epochs of a schedule of 250 as in CroCo v2; Midway's own length is not published.
# Needs data.path: the folder of BDD100K's training videos, or a pack of it with data.source=pack.
description: CroCo v2, ViT-S, BDD100K, 125 epochs of a 250-epoch schedule; the cropping is inferred
epochs: 125
method:
  name: croco
model: {embed_dim: 384, num_heads: 6}
data:
  source: videos
  pattern: "*.mov"
  gap: {frames: [15, 30]}
  pairs_per_visit: 2
  visits_per_step: 128      # 256 pairs: 64 on each of 4 GPUs
  workers: 10
engine: {accelerator: cuda, devices: 4}
