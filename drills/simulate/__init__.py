"""The simulator: a fleet of any size over any time, in virtual time, watched by the real detector.

Only episodes are simulated: a fault, a freeze long enough to reach a deadline, a run of lost
heartbeats. Between them nothing has a deadline, so time is skipped. Each episode runs the real
`Engine` of every witness and the real `Council` over a cell of the fleet (the affected nodes and
enough others), with a virtual network, clock and job.

`mix` and `jitter` describe what happens, `runner` draws when and to which nodes, `faults` defines
what one fault does, `episode` plays it. `baselines` applies other detectors to the same heartbeats,
`scoring` compares decisions with the injected faults, `report` adds up.
"""
