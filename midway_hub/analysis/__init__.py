"""Analyses built on a `MidwayNetwork`: point tracking, label propagation, motion heatmaps and PCA."""
