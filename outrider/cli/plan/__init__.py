"""`outrider plan`: estimate what a failure rate costs one job that runs on a whole fleet."""
