"""Deprecated: use `detectors.witness.api.server`."""

from detectors.witness.api.server import Handler, Refusal, Role, answer, number, small_body
from detectors.witness.api.server import HttpRoutes as Pages
from outrider.deprecation import warn_renamed

__all__ = ["Handler", "Pages", "Refusal", "Role", "answer", "number", "small_body"]

warn_renamed("detectors.witness.http", "detectors.witness.api.server")
