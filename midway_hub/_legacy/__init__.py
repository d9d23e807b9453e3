"""Code that only serves the programs, files and checkpoints of earlier releases. It is imported on first use."""
