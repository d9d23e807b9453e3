# Shared by the small recipes: scenes of moving textured objects, and a small ViT. Not meant to be run directly: each
# method's hyperparameters are in its own recipe.
description: the synthetic scenes and encoder shared by the small recipes; not meant to be run
steps: 400
method: {name: dino}
# The keys after num_heads size the dynamics: Midway's, or those that flow finetuning adds to other methods.
model:
  {image_size: 64, patch_size: 8, embed_dim: 96, depth: 4, num_heads: 4, levels: [2, 1], num_motion_tokens: 4,
   motion_dim: 64, midway_depth: 2, midway_heads: 2, backward_heads: 4, predictor_depth: 2, predictor_heads: 4}
data:
  pairs_per_visit: 4
  visits_per_step: 4
  epoch_pairs: 1600
  workers: 1
  world:
    size: [80, 96]
    motion: {displacement: [0.05, 0.2]}
engine:
  accelerator: cpu
  devices: 1
  log_every: 20
  checkpoint_every_steps: 200
probes: {worlds: 48, size: 64, perturbation_worlds: 8}
