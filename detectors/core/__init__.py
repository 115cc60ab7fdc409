"""Fault detection and recovery decisions, as two deterministic state machines without I/O.

An `Engine` is the detector of one witness (a monitoring server): it takes signals and returns
votes, views, probe requests and copy requests. A `Council` runs on the leading witness: it takes
the votes and views of all witnesses, action results and operator commands, and returns incidents
and actions. Both have the methods `observe(event, now)`, `advance(now)` and `next_deadline()`,
which use no clock, thread, I/O or randomness. `now` is monotonic seconds.

`witness` and `rules` are the first side, `leader` is the second, and both build on `cluster`.
"""
