"""Sources that a witness queries itself: Prometheus, BMCs, and probes of silent nodes."""
