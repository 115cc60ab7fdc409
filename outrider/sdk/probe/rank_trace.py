"""A process's side of the check: its plan, its trace, and how it stops.

A rank that stops only waits. The command kills all processes of the job at once, so that no
launcher starts it again and no exit handler saves more than a real fault would.
"""

import contextlib
import functools
import mmap
import os
import signal
import sys
import time
from pathlib import Path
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
        self._files: dict[str, tuple[int, int]] | None = None
        with (folder / resume_trace.PLAN).open("rb") as file:
            self._marker = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)

    @property
    def uses_sdk(self) -> bool:
        """Whether the script has attached the SDK, or is going to."""
        return self._expects_sdk or self.attached_rank is not None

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

    def count_write(self, site: int) -> int:
        """Return the number of a write. A file counts them, since a forked child may write."""
        with (self.folder / f"{self.plan.name}.{self.rank}.{site}").open("ab", 0) as file:
            file.write(b".")
            return file.tell() - 1

    def record_changed_files(self) -> None:
        """Record what was written since the last call, also by native code or other programs."""
        files = {}
        folders = list(self.plan.outputs)
        while folders:
            with contextlib.suppress(OSError), os.scandir(folders.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
                    elif not entry.is_symlink():
                        with contextlib.suppress(FileNotFoundError):
                            files[entry.path] = (entry.stat().st_mtime_ns, entry.stat().st_size)
        if self._files is not None:
            for path, _version in sorted(files.items() - self._files.items()):
                self.record(TraceEvent("changed", text=path))
        self._files = files

    def signal_if_planned(self, step: int) -> None:
        """Send this process SIGTERM, once, if the plan has it for this step."""
        if step == self.plan.signal_in:
            self.plan = self.plan._replace(signal_in=None)
            self.record(TraceEvent("signal", step))
            signal.raise_signal(signal.SIGTERM)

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
