"""Detection rules, one file per fault family; they never import quorum, council or policy."""

import outrider  # noqa: F401 - it finds the modules that a release had here
