"""Operating system interfaces: files, clocks, processes, TLS and the Kubernetes API."""
