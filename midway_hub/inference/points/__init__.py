"""`track` and `PointTracker`, with their result, drawing and files."""
