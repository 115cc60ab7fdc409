"""Fault classes, read from `faults.toml`.

The module needs only the standard library, so that the SDK can import it.
"""

import tomllib
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Final, Literal, get_args

from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject

Response = Literal["ignore", "watch", "page", "drain", "restart"]
#: `notify` is the name for people. JSON, metrics and stored state keep `page`, which programs read.
ResponseName = Literal["ignore", "watch", "notify", "page", "drain", "restart"]
Culprit = Literal[
    "app", "gpu", "node", "nic", "link", "switch", "storage", "data", "monitor", "none"
]
#: Culprits that are a part of a machine: the whole machine is drained or quarantined.
MACHINE_CULPRITS = frozenset({"gpu", "node", "nic", "link"})
#: The stall of a job that reports no steps.
UNREPORTED_STALL: Final = "job.gpus_idle"
#: Faults that are over once their node is up again.
CRASHES: Final = frozenset({"node.reboot", "node.panic"})
#: Faults whose signs can go, so that their node opens again by itself.
PASSING_FAULTS: Final = CRASHES | {
    "node.lost",
    "node.hung",
    "domain.lost",
    "nic.down",
    "node.repeated_failures",
}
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
#: How a fault shows itself, where other faults can have that effect. Of a job: a rank's `exit`, a
#: `stall`, `slowness`, a `stop` whose cause is known, a `failed_snapshot`. Of a node: the `silence`
#: of its heartbeats, a `short_silence` while it works, `instability`, a bad `port`, bad `storage`.
Symptom = Literal[
    "exit",
    "stall",
    "slowness",
    "stop",
    "failed_snapshot",
    "silence",
    "short_silence",
    "instability",
    "port",
    "storage",
    "other",
]
#: What a fault can cause beyond the stop of its jobs: `silence`, `instability` or `slowness` of its
#: node, a `crash` of it if the response is a restart, faults of `other_gpus` or `other_nodes`, or
#: a `failed_start` of any attempt while it lasts, so that its jobs wait with their restart.
Effect = Literal[
    "silence", "crash", "instability", "slowness", "other_gpus", "other_nodes", "failed_start"
]
#: What ends an incident that no witness retracts, for example after a restart of the witnesses:
#: `heartbeats` of its nodes, `readings` that collectors repeat and that no longer show it, the
#: `views` of the witnesses, `progress` of its job, the `job_end`, or only an `operator`.
Ending = Literal["heartbeats", "readings", "views", "progress", "job_end", "operator"]
#: The training state of the affected jobs: `intact`; `at_risk`, so that a page comes with a
#: snapshot; or `corrupted`, so that it is not saved and the job resumes from before the fault.
TrainingState = Literal["intact", "at_risk", "corrupted"]

#: Responses, from the one with the fewest effects to the one with the most.
RESPONSES: Final[tuple[Response, ...]] = get_args(Response)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultClass:
    """One fault class.

    Attributes:
        decisive: whether one clear signal confirms the fault, without evidence from another layer.
        depth: 0 to 9. On the same node or job, a deeper fault explains a shallower one. From 5 on
            a fault can stop a job.
        symptom, explains, ends, training_state: see their types.
        loses_host: whether it ends all processes of its node.
        proof: what confirms it, where `decisive` does not say that.
        other_responses: when the response is another one than `response`.
        witnesses: kinds of signals that indicate the fault, and how strongly: `decisive` (alone
            sufficient), `strong` (with another layer), `weak` (supporting only).
        restart_helps: whether a job is restarted after a rank has ended with a message of this
            class, whatever `response` specifies for the fault elsewhere. An entry may differ.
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
    depth: int
    symptom: Symptom
    explains: tuple[Effect, ...]
    ends: tuple[Ending, ...]
    training_state: TrainingState
    loses_host: bool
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


def with_symptom(*symptoms: Symptom) -> frozenset[str]:
    """Return the names of the fault classes that show themselves in one of these ways."""
    return frozenset(key for key, entry in FAULTS.items() if entry.symptom in symptoms)


def fault(key: str) -> FaultClass:
    """Return the entry of one fault class.

    Raises:
        InputError: there is none of this name.
    """
    try:
        return FAULTS[key]
    except KeyError:
        raise InputError(f"unknown fault class {key!r}") from None


def response_name(response: str) -> str:
    """Return what people call a response."""
    return "notify" if response == "page" else response


def named_response(name: ResponseName) -> Response:
    """Return the response that a site file means."""
    return "page" if name == "notify" else name
