"""What all parts of the agent use: its event loop, folders, memory files and metrics."""
