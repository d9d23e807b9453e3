"""Training of the network that the point tracker decides with, on synthetic clips."""
