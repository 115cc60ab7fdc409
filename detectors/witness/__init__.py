"""The witness: the monitoring server that runs the detection core and serves the HTTP API."""
