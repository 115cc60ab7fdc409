"""What `inspect` prints: text for an operator, and an excerpt for a bug report."""
