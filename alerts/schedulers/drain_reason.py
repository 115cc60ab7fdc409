"""The reason that a scheduler shows at a drained node: it carries the order's fence."""

import re

from alerts.webhook_schema import Data
from outrider.base.redaction import redact


def reason_text(order: Data) -> str:
    """Return the reason for a node: one line, the fault first: `sinfo -R` cuts it."""
    words = " ".join(redact(order.reason or order.explanation or "").split())
    origin = f"fence={order.fence} incident={order.incident}"
    return f"outrider {order.fault or 'order'} {origin}: {words}"[:200]


def read_fence(text: str | None) -> int | None:
    """Return the fence in a reason or comment; None if Outrider did not write it."""
    found = re.match(r"\s*outrider\s+(?:[\w.]+\s+)?fence=(\d+)(?!\S)", text or "")
    return int(found[1]) if found else None
