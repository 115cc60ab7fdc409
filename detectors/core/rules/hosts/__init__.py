"""Rules about machines: their heartbeats, kernels and storage."""
