"""Training of the mask refiner."""
