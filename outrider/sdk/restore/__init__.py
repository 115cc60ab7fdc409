"""Restoring: which state a start loads, whether it is this run's, and what is lost."""
