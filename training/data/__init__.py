"""Training data: clips from videos, packs and synthetic scenes, their augmented views, and labelled datasets."""
