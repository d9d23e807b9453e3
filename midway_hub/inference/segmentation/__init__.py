"""`segment`: the class of every pixel."""
