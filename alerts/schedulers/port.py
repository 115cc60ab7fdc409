"""Deprecated: use `alerts.schedulers.base`."""

from collections.abc import Mapping
from typing import Literal

import msgspec

from alerts.schedulers import base, drain_reason
from alerts.schedulers.base import NodeState, Scheduler, SchedulerError, carry_out
from outrider.deprecation import warn_renamed
from outrider.incidents import ResultDetail

__all__ = [
    "Done",
    "NodeState",
    "Scheduler",
    "SchedulerError",
    "Status",
    "amends",
    "carry_out",
    "fence_of",
    "job_of",
    "node_of",
    "reason_of",
]

warn_renamed("alerts.schedulers.port", "alerts.schedulers.base")
Status = Literal["done", "already", "old_fence", "old_attempt"]
amends = base.still_needed
fence_of = drain_reason.read_fence
job_of = base.order_job
node_of = base.order_node
reason_of = drain_reason.reason_text


class Done(base.Done):
    """A result whose details are a dictionary; keys that `ResultDetail` lacks are left out."""

    def __init__(
        self, *, status: Status, note: str, detail: Mapping[str, object] | None = None
    ) -> None:
        known = msgspec.convert(dict(detail or {}), ResultDetail)
        super().__init__(status=status, note=note, detail=known)
