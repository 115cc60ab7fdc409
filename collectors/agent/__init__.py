"""One node's agent: heartbeats, probes, local ranks, signals to the witnesses, and collectors."""

import outrider  # noqa: F401 - it finds the modules that a release had here
