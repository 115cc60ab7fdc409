"""Fault classes, read from `faults.toml`.

The module needs only the standard library, so that the SDK can import it.
"""

import tomllib
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Literal, get_args

from outrider.errors import InputError
from outrider.protocol.wire import JsonObject

Response = Literal["ignore", "watch", "page", "drain", "restart"]
Culprit = Literal[
    "app", "gpu", "node", "nic", "link", "switch", "storage", "data", "monitor", "none"
]
Repair = Literal[
    "none",
    "reset_gpu",
    "reboot_node",
    "replace_part",
    "check_link",
    "fix_app",
    "fix_data",
    "fix_storage",
    "investigate",
]
Severity = Literal["info", "warning", "critical"]
Strength = Literal["decisive", "strong", "weak"]

#: Responses, from the one with the fewest effects to the one with the most.
RESPONSES: Final[tuple[Response, ...]] = get_args(Response)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultClass:
    """One fault class.

    Attributes:
        decisive: whether one clear signal confirms the fault, without evidence from another layer.
        proof: what confirms it, where `decisive` does not say that.
        other_responses: when the response is another one than `response`.
        witnesses: kinds of signals that indicate the fault, and how strongly: `decisive` (alone
            sufficient), `strong` (with another layer), `weak` (supporting only).
        restart_helps: whether a job is restarted after a rank has ended with a message of this
            class, whatever `response` says of the fault elsewhere. An entry may differ.
        advice: what operators do.
        first_commands: commands to start with; NODE, GPU, PCI, NIC, MOUNT and JOB stand for names.
        false_alarms: causes that look similar but are not this fault.
        undo: how to reverse Outrider's actions.
    """

    key: str
    layer: str
    culprit: Culprit
    response: Response
    repair: Repair
    severity: Severity
    decisive: bool
    summary: str
    meaning: str = ""
    proof: str = ""
    other_responses: str = ""
    restart_helps: bool = True
    witnesses: dict[str, Strength] = field(default_factory=dict)
    advice: tuple[str, ...] = ()
    first_commands: tuple[str, ...] = ()
    false_alarms: tuple[str, ...] = ()
    undo: str = ""
    source: str = ""


@cache
def _load() -> dict[str, FaultClass]:
    table = tomllib.loads(Path(__file__).with_name("faults.toml").read_text(encoding="utf-8"))
    return {key: FaultClass(key=key, **_frozen(entry)) for key, entry in table.items()}


def _frozen(entry: JsonObject) -> JsonObject:
    """Convert lists to tuples, so that an entry is immutable."""
    return {
        name: tuple(value) if isinstance(value, list) else value for name, value in entry.items()
    }


FAULTS: Final[dict[str, FaultClass]] = _load()


def fault(key: str) -> FaultClass:
    """Return the entry of one fault class.

    Raises:
        InputError: there is none of this name.
    """
    try:
        return FAULTS[key]
    except KeyError:
        raise InputError(f"unknown fault class {key!r}") from None
