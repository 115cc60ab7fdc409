"""Restoring: choose the state to load, check that it is this run's, and report lost steps."""
