# The two-frame DINO of the paper's tables: Midway without dynamics, trained alike.
base: paper/bdd_vits
description: two-frame DINO, ViT-S, BDD100K, 300 epochs, with the released recipe's quirks
method:
  name: dino
