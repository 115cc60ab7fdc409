"""The plan that `outrider check-resume` passes to the ranks, and the trace that they record.

The command names a folder in `OUTRIDER_CHECK_RESUME`. It has the `Plan`, the job's snapshots, and
a file of JSON lines for each rank. All of it is removed when the command ends.
"""

import json
import os
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

VARIABLE: Final = "OUTRIDER_CHECK_RESUME"
JOB: Final = "check-resume"

#: Parts of a step's record that are not state: they only help to explain a difference.
INPUTS: Final = "inputs"
RANDOM_PREFIX: Final = "random state of "
#: Other parts.
LOSS: Final = "loss"
LEARNING_RATE: Final = "learning rate"
EPOCH: Final = "epoch"
MODEL: Final = "model"
OPTIMIZER: Final = "optimizer state"
UNATTACHED_PREFIX: Final = "unattached "

#: When a rank stops after a step: at once, in the evaluation that follows, or in the next step.
Moment = Literal["step end", "evaluation", "next step"]
#: `begin` of the first step after a restore, or of the one in which the rank is killed; `log`: a
#: line of the SDK; `stopped`: the rank waits to be killed; `unsaved`: it stops without a snapshot.
EventKind = Literal[
    "attached", "restored", "begin", "step", "evaluation", "log", "stopped", "unsaved"
]
_PLAN: Final = "plan.json"
#: They lead to the real job, its agent or its files.
_REMOVED: Final = ("ARCHIVE", "AGENT", "REFERENCE")


class Plan(NamedTuple):
    """What the ranks of one start do.

    Attributes:
        name: of the start; a folder may be used for a killed start and for the one that resumes it.
        steps: they stop when the job has finished so many.
        kill_after, moment: they save this step and stop at this moment; None: no such step.
    """

    name: str
    steps: int
    kill_after: int | None = None
    moment: Moment = "step end"


class TraceEvent(NamedTuple):
    """One record of a rank.

    Attributes:
        step: the one that it is about; for `attached`, the number of ranks.
        parts: name -> digest of each part of the state; the loss and learning rates as text.
        begins_epoch: the step's batch is the first of a later pass over the data.
        can_be_saved: an optimizer ran in the step.
    """

    kind: EventKind
    step: int = -1
    parts: Mapping[str, str] = {}
    text: str = ""
    begins_epoch: bool = False
    can_be_saved: bool = False


def check_folder(environment: Mapping[str, str] = os.environ) -> Path | None:
    """Return the folder of the check that has started this process; None: there is none."""
    return Path(folder) if (folder := environment.get(VARIABLE)) else None


def isolate(environment: MutableMapping[str, str]) -> None:
    """In a check, replace the variables of the real job: a wrapper may have set them again."""
    if (folder := check_folder(environment)) is None:
        return
    for name in _REMOVED:
        environment.pop(f"OUTRIDER_{name}", None)
    environment["OUTRIDER_JOB"] = JOB
    environment["OUTRIDER_SNAPSHOTS"] = str(folder / "snapshots")
    environment["OUTRIDER_LOCAL_DIR"] = str(folder / "memory")


def write_plan(folder: Path, plan: Plan) -> None:
    """Write the plan of the next start."""
    (folder / _PLAN).write_text(json.dumps(plan._asdict()))


def read_plan(folder: Path) -> Plan:
    """Return the plan of this start."""
    return Plan(**json.loads((folder / _PLAN).read_text()))


def append_event(folder: Path, plan: Plan, rank: int, event: TraceEvent) -> None:
    """Add to a rank's trace."""
    with (folder / f"{plan.name}.{rank}.jsonl").open("a") as file:
        file.write(json.dumps(event._asdict()) + "\n")


def read_traces(folder: Path, plan: Plan) -> dict[int, list[TraceEvent]]:
    """Return the events of each rank so far, without a line that is still being written."""
    traces = {}
    for path in folder.glob(f"{plan.name}.*.jsonl"):
        lines = path.read_text().split("\n")[:-1]
        traces[int(path.suffixes[-2][1:])] = [TraceEvent(**json.loads(line)) for line in lines]
    return dict(sorted(traces.items()))
