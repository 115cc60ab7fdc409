"""Find past incidents in weeks of Prometheus data, and the jobs that they affected."""
