"""The algorithms that follow points."""
