"""How flow, segmentations and tracks are drawn, in Python, in the commands and in the web app."""
