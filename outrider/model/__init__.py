"""What all parts speak of: the fleet, keys, states, metrics and the rules of recovery."""
