"""Deprecated: use `Role` of `detectors.witness.api.server`."""

from detectors.witness.api.server import Role
from outrider.deprecation import warn_renamed

__all__ = ["Role"]

warn_renamed("detectors.witness.access", "detectors.witness.api.server")
