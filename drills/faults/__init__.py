"""The faults that are caused in a real site. The drill's five are a selection of them.

A kind is one function under `@kind`, in the module of the part that it breaks.
"""

from typing import Final

from drills.faults import (
    gpus,
    heartbeats,
    job,
    nodes,
    routines,
    services,
    several,
    storage,
    verdicts,
)
from drills.faults.kind import DECLARED, FaultKind, Group, Injection

__all__ = ["KINDS", "SHORT_NAMES", "FaultKind", "Group", "Injection"]

#: A seed's campaign depends on this order.
KINDS: Final[dict[str, FaultKind]] = {
    kind.name: kind
    for module in (job, verdicts, nodes, gpus, storage, heartbeats, services, several, routines)
    for kind in DECLARED
    if kind.inject.__module__ == module.__name__
}
#: The drill's faults: the short name of each -> its kind.
SHORT_NAMES: Final = {
    "kill": "rank-killed",
    "hang": "rank-stopped",
    "node": "power-lost",
    "freeze": "node-frozen",
    "agent": "agent-killed",
    "jitter": "heartbeats-lost",
}
