"""What is saved: parameters, optimizers, generators, small objects and the place in the data."""
