"""Training data: clips of videos, packs and synthetic scenes, their views, and labelled datasets."""
