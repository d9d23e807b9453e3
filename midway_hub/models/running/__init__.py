"""Running a network: encoded frames, heads on frames of any size, devices and precision."""
