"""What follows from the reason for which an order has failed (`ResultDetail.reason_code`)."""

from enum import Flag, auto
from typing import Final

from outrider.incidents import NO_START

#: Beside the result `job_over`: no one has ended the job, and its scheduler reports success.
JOB_COMPLETED: Final = "job_completed"
#: Beside that result too: another job may continue it.
HAS_SUCCESSOR: Final = "has_successor"


class OrderFailure(Flag):
    """The consequences of one reason. An order that has none is simply sent again."""

    #: It has arrived and cannot be carried out. The controllers follow that up.
    FOLLOWED_UP = auto()
    #: The job waits for a node, or to be resumed, and the same order would not shorten that.
    WAITS = auto()
    #: The same order would fail again.
    HOPELESS = auto()
    #: The job will not move to the spares that the order names.
    FREES_SPARES = auto()
    #: An operator's restart would fail too.
    OUT_OF_REACH = auto()


_WAITS: Final = OrderFailure.FOLLOWED_UP | OrderFailure.WAITS
_ENDED: Final = OrderFailure.HOPELESS | OrderFailure.FREES_SPARES
_FAILURES: Final = {
    NO_START: OrderFailure.FOLLOWED_UP,
    "spare_unfit": OrderFailure.FOLLOWED_UP,
    "no_such_node": OrderFailure.FOLLOWED_UP,
    "no_spare": _WAITS,
    "pending": _WAITS,
    "suspended": _WAITS,
    "no_target": OrderFailure.HOPELESS,
    "job_over": OrderFailure.HOPELESS,
    "job_failed": _ENDED,
    JOB_COMPLETED: _ENDED,
    "foreign_job": _ENDED | OrderFailure.OUT_OF_REACH,
    "not_supported": _ENDED | OrderFailure.OUT_OF_REACH,
    "no_such_job": OrderFailure.OUT_OF_REACH,
}


def fails_as(code: str | None, consequences: OrderFailure) -> bool:
    """Return whether a reason has one of these consequences."""
    return bool(_FAILURES.get(code or "", OrderFailure(0)) & consequences)
