"""Compress an HTTP response for a client that accepts gzip (RFC 9110, section 12.5.3)."""

import re
import zlib

_REFUSED = re.compile(r"q=0(\.0{0,3})?")


def accepts_gzip(accept_encoding: str) -> bool:
    """Return whether the value of `Accept-Encoding` allows gzip."""
    codings = (encoding.partition(";") for encoding in accept_encoding.lower().split(","))
    weights = {name.strip(): weight.strip() for name, _, weight in codings}
    weight = weights.get("gzip", weights.get("*"))
    return weight is not None and not _REFUSED.fullmatch(weight)


def to_gzip(body: bytes) -> bytes:
    """Return a body in the format gzip, at the fastest level."""
    return zlib.compress(body, 1, wbits=16 + zlib.MAX_WBITS)
