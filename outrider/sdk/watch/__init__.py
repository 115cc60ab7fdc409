"""A rank's self-monitoring: progress, training metrics, stacks and failures."""
