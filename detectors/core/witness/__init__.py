"""The side of each witness: run the rules on signals, and vote."""
