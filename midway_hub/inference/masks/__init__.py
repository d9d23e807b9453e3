"""The result, drawing and files that `segment`, `propagate` and `segment_motion` share."""
