"""Clip embeddings (`descriptor`, `embedding`), and action recognition from a few examples (`classifier`)."""
