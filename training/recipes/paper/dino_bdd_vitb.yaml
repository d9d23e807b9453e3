base: paper/bdd_vitb
description: two-frame DINO, ViT-B, BDD100K, 300 epochs of 800 pairs per step (Table 8 says 200)
method:
  name: dino
