"""The algorithms that follow prompted objects."""
