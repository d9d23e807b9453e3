"""The algorithms that find moving objects."""
