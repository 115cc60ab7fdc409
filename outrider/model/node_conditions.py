"""A node's row in the node controller's table, and its words for pages, terminal and console."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from outrider.base.shell_commands import outrider_command
from outrider.model.job_keys import given_id, id_of, name_of

#: Begins the reason of a node that someone else has taken out of service.
DRAINED_BY_OTHERS: Final = "drained in its scheduler"


class ServiceState(StrEnum):
    """Whether jobs may use a node. docs/explanation/job-states.md describes the states."""

    IN_SERVICE = "in_service"
    NO_NEW_JOBS = "no_new_jobs"
    SUSPECT = "suspect"
    BROKEN = "broken"


class Removal(StrEnum):
    """Whether the scheduler has been told to take a broken node out of service."""

    DONE = "done"
    ORDERED = "ordered"
    FAILED = "failed"
    AWAITS_APPROVAL = "awaits_approval"
    NOT_APPROVED = "not_approved"
    OBSERVED = "observed"
    HELD = "held"


class NodeCondition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of one node.

    Attributes:
        reason: the class of the fault that has broken it, or else a few words.
        incident, repair, removal: of a broken node.
        is_host_down: nothing runs on it, not even a batch script.
        is_drained: its scheduler or an administrator has taken it out of service there.
        batch_jobs: keys of the jobs whose batch scripts run on this broken node, and end with it.
    """

    state: ServiceState
    reason: str = ""
    incident: str = ""
    repair: str = ""
    removal: Removal | None = None
    is_host_down: bool = False
    is_drained: bool = False
    batch_jobs: tuple[str, ...] = ()

    @property
    def is_removed(self) -> bool:
        """Whether its quarantine or drain was ordered."""
        return self.removal in (Removal.DONE, Removal.ORDERED, Removal.FAILED)


IN_SERVICE: Final = NodeCondition(ServiceState.IN_SERVICE)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeChange:
    """A node is broken by an `incident` from now on; None: it is no longer broken.

    Attributes:
        batch_jobs: as in `NodeCondition`.
    """

    t: float
    node: str
    incident: str | None
    batch_jobs: tuple[str, ...] = ()


#: What an operator does for each repair.
REPAIRS: Final[dict[str, str]] = {
    "none": "no repair needed",
    "reset_gpu": "reset the GPU",
    "reboot_node": "reboot the node",
    "replace_part": "replace the faulty part",
    "check_link": "check cable, transceiver, slot and port",
    "fix_app": "fix the program",
    "fix_data": "fix the data or its loader",
    "fix_storage": "fix the storage",
    "investigate": "find the cause first",
}
_REMOVALS: Final = {
    Removal.FAILED: "the order to take it out of service has failed",
    Removal.AWAITS_APPROVAL: "it is taken out of service after `{approve}`",
    Removal.NOT_APPROVED: "no approval came in time, so drain it in its scheduler",
    Removal.OBSERVED: "mode observe leaves it in service, so drain it in its scheduler",
    Removal.HELD: "taking it out of service is held back (`{show}`)",
}


def state_word(condition: NodeCondition) -> str:
    """Return a node's state as people read it."""
    return condition.state.replace("_", " ") + (", host down" if condition.is_host_down else "")


def batch_host_advice(node: str, jobs: Sequence[str]) -> str:
    """Return what must come before the repair of a node that runs the batch scripts of jobs."""
    requeue = shlex.join(
        ["scontrol", "requeue", ",".join(given_id(id_of(job)) or "JOB_ID" for job in jobs)]
    )
    names = ", ".join(map(name_of, jobs))
    if len(jobs) > 1:
        return (
            f"a reboot of {node} would kill the jobs {names}, whose batch scripts still run there."
            f" Wait for their end, or let them save and leave with `{requeue}`. After that"
        )
    return (
        f"a reboot of {node} would kill job {names}, whose batch script still runs there."
        f" Wait for that job's end, or let it save and leave with `{requeue}`. After that"
    )


def node_advice(node: str, condition: NodeCondition) -> str:
    """Return what brings a broken node back into service; empty for any other."""
    if condition.state is not ServiceState.BROKEN:
        return ""
    show = outrider_command("incidents", condition.incident[:8])
    repair = REPAIRS.get(condition.repair, f"see `{show}`")
    advice = f"{repair}, then `{outrider_command('release', node)}`"
    if condition.batch_jobs:
        advice = f"{batch_host_advice(node, condition.batch_jobs)}, {advice}"
    if condition.removal not in _REMOVALS or condition.is_drained:
        return advice
    approve = outrider_command("approve", condition.incident[:8])
    return f"{_REMOVALS[condition.removal].format(approve=approve, show=show)}; {advice}"
