"""`segment_motion`: the masks of what moves."""
