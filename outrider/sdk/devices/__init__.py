"""Copies from a device, and what its streams, graphs and pinned memory ask for."""
