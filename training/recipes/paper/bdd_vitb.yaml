# ViT-B on BDD100K (8 x RTX A6000, 27 h by the authors). The released recipe meant motion_dim 384, but its key took no
# effect in the published configuration: 192 is what it trained.
#
# Batch: the released recipe's 20 videos x 5 pairs on each of the 8 GPUs that the paper reports are 800 pairs per step; the
# paper's Table 8 says 200 for every full run. It is not known which was used; the paper's: data.visits_per_step=40.
base: paper/bdd_vits
description: Midway, ViT-B, BDD100K, 300 epochs of 800 pairs per step (Table 8 says 200), with the released recipe's quirks
model: {embed_dim: 768, num_heads: 12}
data:
  visits_per_step: 160      # 20 videos on each of 8 GPUs (inferred); the paper's batch is 40
engine:
  devices: 8
compat:
  authors_ranks: 8
