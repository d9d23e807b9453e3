"""Following points and objects through a video."""
