"""The first release's names for what a collector is built from. Use `collectors.runtime`."""

from outrider.deprecation import warn_renamed

warn_renamed("collectors.frame", "collectors.runtime")
