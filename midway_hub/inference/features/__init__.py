"""`features`, `embed`, `motion` and `MotionStream`, with their results and files."""
