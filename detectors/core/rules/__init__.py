"""Rules, one file per family of faults; they never import quorum, council or policy."""

import outrider  # noqa: F401 - it finds the modules that a release had here
