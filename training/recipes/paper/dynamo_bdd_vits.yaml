# DynaMo as Midway is compared with it. Sizes of the dynamics are derived: 13.0 M parameters are reported, the layout is not.
base: paper/bdd_vits
description: DynaMo with the two-frame DINO objective, ViT-S, BDD100K, 300 epochs; the dynamics' layout is inferred
method:
  name: dynamo
