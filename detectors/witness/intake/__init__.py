"""Receive, check and queue what the agents send, before the engine gets it."""
