"""Fakes and workloads of tests and benchmarks, and the campaign in pods. Not in the wheel."""
