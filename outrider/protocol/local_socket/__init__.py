"""The messages on the Unix socket of a node's agent: one JSON object per line.

`rank` has those between a rank and the agent, `launcher` those between a launcher and the agent.
Readers ignore unknown keys, so a new field needs a default that means what earlier releases do.
"""
