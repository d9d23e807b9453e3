"""`propagate` and `ObjectTracker`: the masks of prompted objects."""
