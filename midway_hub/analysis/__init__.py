"""What a network has learned: perturbation heatmaps, coarse flow and PCA."""
