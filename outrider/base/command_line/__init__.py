"""What the commands of all packages share: options, warnings and output for a terminal."""
