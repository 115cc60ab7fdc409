"""Simulated hangs of parallel jobs, against which the search for their culprits is scored."""
