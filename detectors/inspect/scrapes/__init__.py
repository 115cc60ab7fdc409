"""Analysis of saved scrapes: files in the Prometheus text format."""
