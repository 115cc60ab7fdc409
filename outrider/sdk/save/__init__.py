"""Saving: when the state is copied into memory, and how a copy becomes a snapshot."""
