"""`flow`: optical flow, with its result, drawing and files."""
