"""A simulated site's past in a real Prometheus, for tests and the benchmark."""
