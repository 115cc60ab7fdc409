"""What a controller asks for."""

from collections.abc import Sequence
from dataclasses import dataclass

from detectors.core.leader.modes import OwnedJob
from outrider.incidents import ActionName, ActionTarget
from outrider.model.refusals import ActionRefusal


@dataclass(frozen=True, slots=True, kw_only=True)
class OrderRequest:
    """An action, with all that decides whether it is allowed. It is cheap to make.

    Attributes:
        incident, fault: what it serves; webhooks, the audit log and approvals name that.
        about: its node, or the key of its job with that job's `attempt`.
        jobs, nodes: those whose modes and maintenance apply.
        hit_jobs: a selected job among these lends its mode if `jobs` is empty.
        takes_nodes: nodes leave service with it, so the limits of cluster, rack and switch apply.
        is_commanded: an operator asked for it. Circuit breakers and limits are for the others.
        is_amended: it replaces an order for the same attempt, and so is no further restart.
        is_reported_once: its fault would not be found again after a maintenance, like an Xid.
        objection: the controller's own reason against it, if nothing else refuses it.
    """

    action: ActionName
    incident: str
    fault: str
    about: str = ""
    attempt: int = 0
    jobs: Sequence[OwnedJob] = ()
    nodes: Sequence[str] = ()
    hit_jobs: Sequence[OwnedJob] = ()
    takes_nodes: bool = False
    is_commanded: bool = False
    is_amended: bool = False
    is_reported_once: bool = False
    objection: ActionRefusal | None = None

    @property
    def topic(self) -> str:
        """Its key among the answers of its incident."""
        return f"{self.action} {self.about}"


@dataclass(frozen=True, slots=True)
class WantedOrder:
    """A request with what to send. Its other fields are those of `Action`."""

    request: OrderRequest
    target: ActionTarget
    reason: str
    after: tuple[str, ...] = ()
    times_removed: int = 0
