"""The agent's traffic with the witnesses: signals and their filters, heartbeats, requests."""
