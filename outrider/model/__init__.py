"""What all parts speak of: the fleet, keys, states and the rules of recovery."""
