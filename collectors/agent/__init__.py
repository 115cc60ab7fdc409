"""One node's agent: heartbeats, probes, local ranks, signals to the witnesses, and collectors."""
