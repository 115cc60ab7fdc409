"""Computations on ranks, step times and losses that the rules use."""
