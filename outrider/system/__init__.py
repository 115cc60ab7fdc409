"""What Outrider needs of the machine: files, clocks, processes, TLS and a pod's API."""
