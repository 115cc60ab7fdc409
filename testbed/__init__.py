"""Fakes and workloads that only tests and benchmarks use. The wheel does not contain them."""
