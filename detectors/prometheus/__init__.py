"""Prometheus and compatible stores as a source of signals, for `inspect` and for witnesses."""
