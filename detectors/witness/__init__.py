"""The witness: the service around the core, and its server."""

import outrider  # noqa: F401 - it finds the modules that a release had here
