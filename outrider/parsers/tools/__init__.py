"""Parsers for the output of tools, such as `nvidia-smi`, `sacct` and NCCL's RAS."""
