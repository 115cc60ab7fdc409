"""A process's side of the check: its plan, its trace, and how it stops.

A rank that stops only waits. The command kills all processes of the job at once, so that no
launcher starts it again and no exit handler saves more than a real fault would.
"""

import functools
import mmap
import os
import sys
import time
from pathlib import Path
from types import ModuleType
from typing import NoReturn

from outrider.protocol import resume_trace
from outrider.protocol.resume_trace import EventKind, TraceEvent


class RankTrace:
    """Writes the events of this process.

    Attributes:
        attached_rank: set when the script attaches the SDK.
        training_thread: process and thread id of the last step of a script without the SDK.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.plan = resume_trace.read_plan(folder)
        self.attached_rank: int | None = None
        self.training_thread: tuple[int, int] | None = None
        self._expects_sdk = not self.plan.own_checkpoints and resume_trace.names_sdk_script(
            sys.orig_argv, Path()
        )
        with (folder / resume_trace.PLAN).open("rb") as file:
            self._marker = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    @property
    def uses_sdk(self) -> bool:
        """Whether the script has attached the SDK, or is going to."""
        return self._expects_sdk or self.attached_rank is not None

    def look_for_sdk(self) -> bool:
        """Return `uses_sdk` after reading the script's modules, too: one may attach it later."""
        if not self.uses_sdk and not self.plan.own_checkpoints and not self.has_begun:
            files = [
                str(vars(module).get("__file__"))
                for name, module in list(sys.modules.items())
                if type(module) is ModuleType
                and name.partition(".")[0] not in ("outrider", "torch")
            ]
            self._expects_sdk = resume_trace.names_sdk_script(files, Path())
        return self.uses_sdk

    @property
    def rank(self) -> int:
        """The rank of this process, or of the one that has started it."""
        return _rank_and_world()[0] if self.attached_rank is None else self.attached_rank

    @property
    def has_begun(self) -> bool:
        """Whether the rank has recorded anything, also in another process."""
        return resume_trace.trace_file(self.folder, self.plan, self.rank).exists()

    def record(self, event: TraceEvent) -> None:
        """Add an event. For any thread."""
        resume_trace.append_event(self.folder, self.plan, self.rank, event)

    def stop(self, kind: EventKind = "stopped", text: str = "") -> NoReturn:
        """Record why this thread stops, and wait to be killed."""
        sys.stdout.flush()
        self.record(TraceEvent(kind, _rank_and_world()[1], text=text))
        # The folder is gone if the command has ended without killing this process.
        while self.folder.exists():
            time.sleep(0.2)
        os._exit(1)


@functools.cache
def rank_trace(folder: Path) -> RankTrace:
    """Return the trace of this process."""
    return RankTrace(folder)


def _rank_and_world() -> tuple[int, int]:
    distributed = sys.modules.get("torch.distributed")
    if distributed and hasattr(distributed, "is_initialized") and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    return max(0, int(os.environ.get("RANK") or 0)), int(os.environ.get("WORLD_SIZE") or 1)
