"""What all logs have in common: prefixes, wrappers, mentions, and the search for lines."""
