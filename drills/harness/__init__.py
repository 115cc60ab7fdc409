"""Sites on one machine, for drills, chaos runs, the demo, tests and benchmarks.

Nothing here needs a package that only developers install.
"""
