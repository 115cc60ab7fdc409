"""Deprecated: use `collectors.runtime.http_fetcher`."""

from collectors.runtime.http_fetcher import HttpFetcher
from outrider.deprecation import warn_renamed

warn_renamed("collectors.http_text", "collectors.runtime.http_fetcher")
Fetcher = HttpFetcher
