"""The plan that `outrider check-resume` passes to the ranks, and the trace that they record.

The command names a folder in `OUTRIDER_CHECK_RESUME`. It has the `Plan`, the job's snapshots, and
a file of JSON lines for each rank. All of it is removed when the command ends.
"""

import contextlib
import enum
import json
import os
import re
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Final, Literal, NamedTuple

VARIABLE: Final = "OUTRIDER_CHECK_RESUME"
JOB: Final = "check-resume"

#: Parts of the state of a script with the SDK.
LOSS: Final = "loss"
LEARNING_RATE: Final = "learning rate"
EPOCH: Final = "epoch"
MODEL: Final = "model"
OPTIMIZER: Final = "optimizer state"
UNATTACHED_PREFIX: Final = "unattached "

#: When a rank stops after a step: at once, in the evaluation that follows, or in the next step.
Moment = Literal["step end", "evaluation", "next step"]
EventKind = Literal[
    "attached",  # the script uses the SDK
    "restored",
    "continued",  # from its own checkpoint, without asking the SDK for a snapshot
    "begin",  # of the first step after a restore, or of the one in which the rank is killed
    "step",
    "evaluation",
    "log",  # a line of the SDK
    "write",  # the script begins a file
    "background write",  # the same, in another thread or process
    "move",  # it renames `source`
    "changed",  # a file is new or altered, by whichever program
    "handler",  # the script handles SIGTERM
    "signal",  # it gets SIGTERM
    "varied",  # the value with this name has had other contents wherever the script reads it
    "used",  # such a value has gone into more than text
    "stopped",  # the rank waits to be killed
    "interrupted",  # the same, in a write
    "unsaved",  # the same, without a snapshot
    "refused",  # the same, because the check cannot continue
]
#: Each process that has the probe maps this file, which the command sees in /proc.
PLAN: Final = "plan.json"
_SDK_USE: Final = re.compile(rb"outrider\.(attach|integrations)|from outrider import .*attach")
#: They lead to the real job, its agent or its files.
_REMOVED: Final = ("ARCHIVE", "AGENT", "REFERENCE")


class ValueKind(enum.IntEnum):
    """What a recorded value is. Within a step, later kinds are computed from earlier ones."""

    PARAMETER = enum.auto()
    SCHEDULER = enum.auto()
    OPTIMIZER = enum.auto()
    HYPERPARAMETER = enum.auto()
    SCALER = enum.auto()
    WEIGHT_COPY = enum.auto()
    #: A buffer before the step's first forward pass.
    LOADED_BUFFER = enum.auto()
    #: One tensor with the size of all trained ones, or the shape of a trained matrix.
    WEIGHT_VECTOR = enum.auto()
    BATCH = enum.auto()
    GENERATOR = enum.auto()
    BUFFER = enum.auto()
    OPTIMIZER_ATTRIBUTE = enum.auto()
    #: Of another object that drives an optimizer, or a buffer that is not persistent.
    ATTRIBUTE = enum.auto()
    #: Any other tensor of the script, and other numbers and texts. An exact resume may lose them.
    TENSOR = enum.auto()
    VARIABLE = enum.auto()
    LOSS = enum.auto()
    GRADIENT = enum.auto()
    #: A whole part of what the SDK saves, at the end of a step.
    PART = enum.auto()
    #: What could not be read; its text says why.
    UNREAD = enum.auto()


class RecordedValue(NamedTuple):
    """A number as text, or a tensor's description and digest.

    Attributes:
        owner: names the object.
        sketch: a tensor's norm, then random projections whose distance estimates that of tensors.
    """

    kind: ValueKind
    owner: str
    text: str
    sketch: Sequence[float] = ()


class Plan(NamedTuple):
    """What the ranks of one start do.

    Attributes:
        name: of the start; a folder may be used for a killed start and for the one that resumes it.
        steps: they stop when the job has finished so many; without the SDK, when this start has.
        kill_after, moment: they save this step and stop at this moment; None: no such step.
            Without the SDK, the script saves this step by itself.
        interrupt: a rank, and `site` and `number` of the write in which it stops.
        signal_in: the step in which the ranks get SIGTERM, counted as `steps` is.
        own_checkpoints: the user has said where or how the script saves its own checkpoints.
        ignores_sdk: the script is tested as if it had not attached the SDK.
        allowed: paths outside the check's folder to which the script may write.
        caches: paths to which it may write anything but tensors during the training.
        began_t: when the check began, in seconds since 1970. Older files are the user's.
        outputs: the folders in which the script's files appear.
        is_deterministic: torch's deterministic algorithms are switched on.
        varied: the names of values that get other contents, to test their effect.
    """

    name: str
    steps: int
    kill_after: int | None = None
    moment: Moment = "step end"
    interrupt: Sequence[int] = ()
    signal_in: int | None = None
    own_checkpoints: bool = False
    ignores_sdk: bool = False
    allowed: Sequence[str] = ()
    caches: Sequence[str] = ()
    began_t: float = 0.0
    outputs: Sequence[str] = ()
    is_deterministic: bool = False
    varied: Sequence[str] = ()


class TraceEvent(NamedTuple):
    """One record of a rank.

    Attributes:
        step: the one that it is about. Without the SDK, each start counts from 0. For a rank that
            stops, the number of ranks.
        values: by their names in the script.
        begins_epoch: the step's batch is the first of a later pass over the data.
        can_be_saved: an optimizer ran in the step.
        site: of a write, a checksum of the calls that have led to it; 0: unknown.
        number: of a write among those of its site and rank, from 0.
        source: of a move, the old path.
    """

    kind: EventKind
    step: int = -1
    values: Mapping[str, RecordedValue] = {}
    text: str = ""
    begins_epoch: bool = False
    can_be_saved: bool = False
    site: int = 0
    number: int = 0
    source: str = ""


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


def names_sdk_script(arguments: Iterable[str], working: Path) -> bool:
    """Return whether a command line has a Python file that attaches the SDK."""
    for argument in arguments:
        with contextlib.suppress(OSError):
            if argument.endswith(".py") and _SDK_USE.search((working / argument).read_bytes()):
                return True
    return False


def has_tensors(path: Path) -> bool:
    """Return whether a file begins as a zip archive, a pickle, an array or safetensors does."""
    with contextlib.suppress(OSError):
        if path.is_file():
            with path.open("rb") as file:
                head = file.read(9)
            return head.startswith((b"PK", b"\x80", b"\x93NUMPY")) or head[6:] == b"\0\0{"
    return False


def write_plan(folder: Path, plan: Plan) -> None:
    """Write the plan of the next start."""
    (folder / PLAN).write_text(json.dumps(plan._asdict()))


def read_plan(folder: Path) -> Plan:
    """Return the plan of this start."""
    return Plan(**json.loads((folder / PLAN).read_text()))


def trace_file(folder: Path, plan: Plan, rank: int) -> Path:
    """Return the file of a rank's events."""
    return folder / f"{plan.name}.{rank}.jsonl"


def append_event(folder: Path, plan: Plan, rank: int, event: TraceEvent) -> None:
    """Add to a rank's trace."""
    with trace_file(folder, plan, rank).open("ab", buffering=0) as file:
        file.write(json.dumps(event._asdict()).encode() + b"\n")


class TraceReader:
    """Follows the traces of one start. `traces` has the events of each rank so far."""

    def __init__(self, folder: Path, plan: Plan) -> None:
        self._folder = folder
        self._plan = plan
        self._offsets: dict[int, int] = {}
        self.traces: dict[int, list[TraceEvent]] = {}

    def read(self) -> list[TraceEvent]:
        """Return the new events, without a line that is still being written."""
        new = []
        for path in self._folder.glob(f"{self._plan.name}.*.jsonl"):
            rank = int(path.suffixes[-2][1:])
            with path.open("rb") as file:
                file.seek(self._offsets.get(rank, 0))
                *lines, unfinished = file.read().split(b"\n")
                self._offsets[rank] = file.tell() - len(unfinished)
            for event in map(_decode, lines):
                if event.kind == "attached":  # earlier steps were not those of the run
                    earlier = self.traces.get(rank, [])
                    self.traces[rank] = [kept for kept in earlier if kept.kind != "step"]
                self.traces.setdefault(rank, []).append(event)
                new.append(event)
        return new


def _decode(line: bytes) -> TraceEvent:
    fields = json.loads(line)
    fields["values"] = {
        name: RecordedValue(ValueKind(kind), *rest)
        for name, (kind, *rest) in fields["values"].items()
    }
    return TraceEvent(**fields)
