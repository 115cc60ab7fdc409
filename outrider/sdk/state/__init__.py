"""The saved state: parameters, optimizers, RNGs, small objects and the data loader's position."""
