"""`perturb`: where a patch of one frame is in another."""
