"""Orders to the drill's training script: when to end, and faults of the script itself.

A drill writes files into a folder that all ranks read before each step: `last-step` has the
number of the job's last step, `rank-R` one `ScriptFault` for rank R, which takes it once.
`spoiled-step` has one `CorruptedStep`, which holds for every attempt. While `held-step` exists, no
rank begins the step that it names, or a later one.
"""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

import msgspec

from outrider.base.system.atomic_files import replace_file

#: File with the number of the job's last step.
LAST_STEP: Final = "last-step"
#: File with the number of the first step that has to wait.
HELD_STEP: Final = "held-step"
#: File with the `CorruptedStep`.
CORRUPTED_STEP: Final = "spoiled-step"
#: File among the records with one `StartedRank` a line.
STARTS: Final = "starts.jsonl"
#: The starts of each submission are numbered from a multiple of this.
STARTS_IN_SUBMISSION: Final = 1_000_000


class StartedRank(msgspec.Struct, frozen=True, kw_only=True):
    """A rank that has begun. `attempt` grows over all submissions; `t`: monotonic seconds."""

    attempt: int
    rank: int
    node: str
    pid: int
    fence: int
    t: float


class ScriptFault(msgspec.Struct, frozen=True, kw_only=True):
    """A fault of the training script.

    Attributes:
        kind: `nan`: the loss of one step is not a number; `stall`: the data loader waits for
            `seconds`; `slow`: so does each of the next `steps` steps; `error`: an exception.
        attempt: the start of the job that it is for.
    """

    kind: Literal["nan", "stall", "slow", "error"]
    attempt: int
    seconds: float = 0.0
    steps: int = 1


class CorruptedStep(msgspec.Struct, frozen=True, kw_only=True):
    """A step in which one rank computes wrong scores, each time that it runs.

    Attributes:
        factor: of the scores, as text; it may be `nan` or `inf`.
        node: only there, as a faulty GPU does; empty: on any node, as with a bad batch.
    """

    step: int
    rank: int
    factor: str
    node: str = ""


def _wait_in_loader(seconds: float) -> None:
    """Wait for a batch of a real `DataLoader`, without a draw from the job's generators."""
    import torch

    loader = torch.utils.data.DataLoader(
        [seconds], batch_size=None, collate_fn=time.sleep, generator=torch.Generator()
    )
    next(iter(loader))


class ScriptControl:
    """Reads the orders of one rank. Without a folder there are none."""

    def __init__(self, folder: str, rank: int, attempt: int, steps: int) -> None:
        self._last_step = Path(folder) / LAST_STEP if folder else None
        self._fault_file = Path(folder) / f"rank-{rank}" if folder else None
        self._spoiled_file = Path(folder) / CORRUPTED_STEP if folder else None
        self._held_file = Path(folder) / HELD_STEP if folder else None
        self._attempt = attempt
        self._steps = steps
        self._slow: ScriptFault | None = None
        self._slow_left = 0

    def wait_for_release(self, next_step: int) -> None:
        """Wait while the next step is held back."""
        with contextlib.suppress(FileNotFoundError):
            while self._held_file is not None and next_step >= int(self._held_file.read_text()):
                time.sleep(0.02)

    def has_ended(self, next_step: int) -> bool:
        """Return whether the job's last step is done.

        The file is written many steps ahead, so all ranks find it before they get there.
        """
        if self._last_step is not None and self._last_step.exists():
            self._steps = int(self._last_step.read_text()) + 1
            self._last_step = None
        return next_step >= self._steps

    def before_data(self, step: int = 0) -> ScriptFault | None:
        """Return a new fault, if one was ordered; a stalled loader waits here.

        It leaves the number of the step that it waits for in the file `rank-R.stalled`.
        """
        if self._fault_file is None or not self._fault_file.exists():
            return None
        fault = msgspec.json.decode(self._fault_file.read_bytes(), type=ScriptFault)
        self._fault_file.unlink()
        if fault.attempt != self._attempt:
            return None
        if fault.kind == "stall":
            replace_file(self._fault_file.with_suffix(".stalled"), str(step).encode())
            _wait_in_loader(fault.seconds)
        if fault.kind == "slow":
            self._slow = fault
            self._slow_left = fault.steps
        return fault

    def corrupted(self, step: int) -> CorruptedStep | None:
        """Return the order to corrupt this step, for whichever rank it is."""
        if self._spoiled_file is None or not self._spoiled_file.exists():
            return None
        corruption = msgspec.json.decode(self._spoiled_file.read_bytes(), type=CorruptedStep)
        return corruption if corruption.step == step else None

    def during_step(self) -> None:
        """Wait within a step of a slow rank."""
        if self._slow is not None and self._slow_left:
            self._slow_left -= 1
            time.sleep(self._slow.seconds)


def order(folder: Path, rank: int, fault: ScriptFault) -> None:
    """Order a fault of one rank."""
    replace_file(folder / f"rank-{rank}", msgspec.json.encode(fault))


def corrupt(folder: Path, spoiled: CorruptedStep) -> None:
    """Corrupt a step that no rank has reached yet, replacing the previous order."""
    replace_file(folder / CORRUPTED_STEP, msgspec.json.encode(spoiled))


@contextlib.contextmanager
def holding(folder: Path, step: int) -> Iterator[None]:
    """Let the ranks wait before a step, so that the job cannot outrun a drill that is late."""
    replace_file(folder / HELD_STEP, str(step).encode())
    try:
        yield
    finally:
        (folder / HELD_STEP).unlink()


def end_after(folder: Path, step: int) -> None:
    """Let the job end after a step that no rank has reached yet."""
    replace_file(folder / LAST_STEP, str(step).encode())
