"""Analysis of dumps: flight records, stack dumps and NCCL RAS answers."""
