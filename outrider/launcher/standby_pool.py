"""Decide when a node keeps a standby interpreter for each of its ranks, and what they import."""

import os
import signal
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Final

from outrider.base.system.host_memory import free_bytes
from outrider.launcher.imports.record import ImportRecord, ImportStep
from outrider.launcher.launch_plan import LaunchOptions
from outrider.launcher.rank_start import Preparation, RankStart
from outrider.launcher.rank_variables import OF_ATTEMPT, OF_SLOT, node_variables

#: The part of the free memory that standbys may take. Copies of the state may need a half.
MEMORY_SHARE: Final = 0.25
#: An interpreter without imports, and what is assumed for the modules that `--preload` names.
INTERPRETER_BYTES: Final = 15_000_000
NAMED_BYTES: Final = 300_000_000


class StandbyPool:
    """The standbys of one launcher.

    Args:
        send: passes a request to the supervisor.
        say: shows one line to the operator.

    Attributes:
        records: what each local rank imports, as far as it is known.
        unfit: modules that a rank of the job could not use from its standby.
        is_quiet: what goes well is left to another node's log.
    """

    def __init__(
        self, options: LaunchOptions, send: Callable[..., None], say: Callable[[str], None]
    ) -> None:
        self._options = options
        self._send = send
        self._log = say
        self.records: dict[int, ImportRecord] = {}
        self.unfit: set[str] = set()
        self.is_quiet = False
        self._folder = os.getcwd()
        if options.kind == "script":
            self._folder = os.path.dirname(os.path.realpath(options.arguments[0]))
        self._environments: dict[int, Mapping[str, str]] = {}
        self._is_prepared = False
        self._standbys: dict[int, Preparation] = {}
        self._sizes: dict[int, int] = {}  # of those that are ready, bytes
        self._began_t = 0.0
        self._logged_end = ""
        if options.preload:
            steps = [ImportStep(modules=[name]) for name in options.preload]
            steps[0].size_bytes = NAMED_BYTES
            self.records = dict.fromkeys(range(options.ranks), ImportRecord(steps=steps))
        self._usable = dict(self.records)  # without the steps that a standby has given up

    def learn(self, records: Sequence[ImportRecord]) -> None:
        """Note the records of local ranks. One that began as a standby has recorded nothing."""
        for local_rank, record in zip(range(self._options.ranks), records, strict=False):
            is_new = (record.steps or record.end) and record != self.records.get(local_rank)
            if is_new and self._options.preload is None:
                self.records[local_rank] = self._usable[local_rank] = record
                self._is_prepared = False

    def prepare(self) -> None:
        """Start the standbys for the next attempt, unless that has been done."""
        if self._is_prepared or not self.records:
            return
        self.discard()
        self._is_prepared = True
        self._began_t = time.monotonic()
        records = {rank: _without(record, self.unfit) for rank, record in self._usable.items()}
        need = sum(INTERPRETER_BYTES + record.size_bytes for record in records.values())
        if need > MEMORY_SHARE * (free := free_bytes()):
            self._warn(
                f"standbys need {need / 1e6:.0f} MB, more than {MEMORY_SHARE:.0%} of the "
                f"{free / 1e6:.0f} MB that are free on {self._options.node}"
            )
            return
        for local_rank, record in records.items():
            last = self._environments.get(local_rank) or node_variables(self._options, local_rank)
            known = {name: value for name, value in last.items() if name not in OF_ATTEMPT}
            self._standbys[local_rank] = replace(
                self._cold(local_rank),
                record=record.encode().decode(),
                environment=known,
                unknown=sorted({*OF_ATTEMPT, *OF_SLOT} - known.keys()),
            )
            self._send(prepare=asdict(self._standbys[local_rank]))

    def __len__(self) -> int:
        return len(self._standbys)

    def start(self, local_rank: int, start: RankStart) -> None:
        """Start a rank, in its standby if it has one."""
        self._send(start=asdict(start), cold=asdict(self._cold(local_rank)))
        if local_rank not in self._environments:  # with a slot, more variables are known
            self._usable = dict(self.records)
        self._environments[local_rank] = start.environment
        self._is_prepared = False
        self._sizes.clear()
        self._standbys.pop(local_rank, None)

    def discard(self) -> None:
        """End all standbys."""
        if self._standbys:
            self._send(discard=True)
        self._standbys.clear()
        self._sizes.clear()
        self._is_prepared = False

    def leave_slot(self) -> None:
        """Forget this node's ranks: the job continues without it."""
        if self._environments:
            self._environments.clear()
            self.discard()

    def check_memory(self) -> None:
        """End the standbys if less memory is free than they hold."""
        if self._sizes and (free := free_bytes()) < sum(self._sizes.values()):
            self.discard()
            self._is_prepared = True
            self._warn(f"only {free / 1e6:.0f} MB of memory are free on {self._options.node}")

    def on_ready(
        self, local_rank: int, *, modules: int, size_bytes: int, steps: int, end: str
    ) -> None:
        """Note that a standby has finished its imports: `steps` of them, for the reason `end`."""
        if local_rank not in self._standbys:
            return
        self._sizes[local_rank] = size_bytes
        record = self._usable[local_rank]
        if end:
            self._usable[local_rank] = replace(record, steps=record.steps[:steps], end=end)
        if self.is_quiet or len(self._sizes) < len(self._standbys):
            return
        if (end := max(record.end for record in self._usable.values())) not in self._logged_end:
            self._logged_end = end
            self._log(f"{end}, so it and all later modules are imported at each start")
        if not self._options.preload:
            self._log(
                f"{modules} modules were imported for the next start in "
                f"{time.monotonic() - self._began_t:.1f} s; this node's standbys hold "
                f"{sum(self._sizes.values()) / 1e6:.0f} MB"
            )

    def on_ended(self, local_rank: int, code: int) -> None:
        """Note that a standby has exited."""
        if local_rank not in self._standbys:
            return
        was_ready = self._sizes.pop(local_rank, None) is not None
        passed_on = {signal.SIGUSR1, signal.SIGUSR2, *self._options.signals} - {signal.SIGTERM}
        if was_ready and -code in passed_on:  # Slurm signals all processes
            self._send(prepare=asdict(self._standbys[local_rank]))
            return
        del self._standbys[local_rank]
        if code != -signal.SIGTERM:  # the job is being ended
            how = f"signal {-code}" if code < 0 else f"status {code}"
            self._warn(f"a standby on {self._options.node} has ended with {how}")

    def _warn(self, reason: str) -> None:
        self._log(f"warning: the next start will be cold: {reason}")

    def _cold(self, local_rank: int) -> Preparation:
        options = self._options
        return Preparation(
            local_rank=local_rank,
            kind=options.kind,
            arguments=options.arguments,
            folder=self._folder,
            modules=list(options.preload or ()),
            cpus=options.cpus[local_rank] if options.cpus else [],
        )


def _without(record: ImportRecord, unfit: Collection[str]) -> ImportRecord:
    for index, step in enumerate(record.steps):
        if step.modules[0] in unfit:
            return record.before_step(index, "is imported under conditions that vary")
    return record
