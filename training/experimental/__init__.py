"""Training of the experimental motion segmenter."""
