"""The witness: the monitoring server that runs the detection core and serves the HTTP API."""

import outrider  # noqa: F401 - it finds the modules that a release had here
