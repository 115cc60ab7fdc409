"""Detect a faulty GPU from errors that look like application bugs but recur on that GPU."""

import re
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from detectors.core.cluster.gpu_index import Gpu
from detectors.core.cluster.thresholds import Thresholds
from outrider.catalogue.codes import CodeMeaning
from outrider.catalogue.faults import Response
from outrider.incidents import Evidence
from outrider.signals import XidPayload

#: Lines closer than this are one failure of one program, and not a repetition.
BURST_SECONDS: Final = 60.0
#: Failures of one GPU from which chance is out; NVIDIA asks for diagnostics when one GPC and TPC
#: repeats.
REPEATS: Final = 3
#: Programs that fail by chance rarely stay on one of eight GPUs: 1/64 for three of them, 1/512 for
#: four.
PROGRAMS: Final = 3
#: Names that say nothing about the program: under them, runs hours apart count as different
#: programs.
_GENERIC: Final = ("python", "pt_main_thread", "ray::", "java", "torchrun", "unnamed")
#: Starts of one program that fails come within minutes.
APART_SECONDS: Final = 3600.0
#: A GPU that gave no such error for this long has a clean record.
REMEMBERED_SECONDS: Final = 7 * 86_400.0
#: Names, process ids and evidence kept of one GPU.
KEPT: Final = 16
_ADDRESS: Final = re.compile(r"faulted @ (0x\w+)")


@dataclass(slots=True, eq=False)
class _Record:
    """The program errors of one GPU."""

    gpu: Gpu
    bursts: int = 0
    last: float = float("-inf")
    programs: dict[str, None] = field(default_factory=dict)
    #: Process ids; where the driver reports none, the hour stands for it.
    runs: set[int | str] = field(default_factory=set)
    #: Parts of the chip that the lines name; None where the first line of a failure names none.
    parts: set[str | None] = field(default_factory=set)
    #: Addresses of faults. A program's bug repeats its address, and so the part of the chip.
    addresses: set[str | None] = field(default_factory=set)
    codes: dict[int, None] = field(default_factory=dict)
    #: All codes are ones that a GPU gives of itself.
    of_the_device: bool = True
    evidence: list[Evidence] = field(default_factory=list)
    #: Job -> the exit of its rank on this GPU, just after such an error.
    failed_jobs: dict[str, Evidence] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Repetition:
    """One GPU on which errors that look like a program's come again and again."""

    gpu: Gpu
    response: Response
    text: str
    evidence: tuple[Evidence, ...]
    #: Xids, in the order in which they came first.
    codes: tuple[int, ...]


class ProgramErrors:
    """The program errors of one node's GPUs."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}
        #: GPUs that are suspected because of them.
        self.suspected: set[Gpu] = set()

    def add(
        self, gpu: Gpu, reading: CodeMeaning, payload: XidPayload, piece: Evidence, now: float
    ) -> bool:
        """Add one error; return whether it is a new failure, not a line of the last one."""
        record = self._records.get(id(gpu))
        if record is None or now - record.last > REMEMBERED_SECONDS:
            record = self._records[id(gpu)] = _Record(gpu)
        new = now - record.last > BURST_SECONDS
        record.bursts += new
        record.last = now
        if len(record.codes) < KEPT:
            record.codes[reading.code.code] = None
        record.of_the_device &= reading.code.scope == "gpu"
        name, pid = payload.name, payload.pid
        if name is None and pid is None and payload.detail is None:
            # The driver's event or an exporter's count: the kernel's line of the same error has
            # more detail.
            return new
        if len(record.programs) < KEPT:
            record.programs[_program(name, pid, now)] = None
        if len(record.runs) < KEPT and (new or isinstance(pid, int)):
            record.runs.add(pid if isinstance(pid, int) else _program(None, None, now))
        # The lines after the first give registers.
        if len(record.parts) < KEPT and (new or payload.unit is not None):
            record.parts.add(payload.unit)
        if len(record.addresses) < KEPT:
            address = _ADDRESS.search(payload.detail or "")
            record.addresses.add(address[1] if address else None)
        if new and len(record.evidence) < KEPT:
            record.evidence.append(piece)
        return new

    def add_failed_job(self, gpu: Gpu, job: str, piece: Evidence) -> bool:
        """Add the exit of a rank; return whether an error of its GPU has ended one more job."""
        record = self._records.get(id(gpu))
        if record is None or piece.t - record.last > BURST_SECONDS:
            return False
        if job in record.failed_jobs or len(record.failed_jobs) >= PROGRAMS:
            return False
        record.failed_jobs[job] = piece
        return True

    def repetitions(self, thresholds: Thresholds) -> list[Repetition]:
        """Return the GPUs whose repeated program errors point at the GPU itself.

        Such a GPU counts as one layer of evidence until it has ended several jobs: one job may
        repeat its own error on any node.
        """
        bursts = sum(record.bursts for record in self._records.values())
        spread = Counter(name for record in self._records.values() for name in record.programs)
        found = []
        for record in self._records.values():
            others = bursts - record.bursts
            if record.bursts < REPEATS or others * 2 > record.bursts:
                continue  # the neighbours fail as well: not this GPU
            response = _response(record, spread)
            if response is None:
                continue
            programs = len(record.programs)
            text = (
                f"errors that look like a program's came {record.bursts} times on this one GPU"
                f"{_part(record)}, from {programs} program{'s' * (programs != 1)}"
                f" ({', '.join(list(record.programs)[:5])}), while the other GPUs are silent:"
                " run diagnostics"
            )
            if len(record.failed_jobs) < PROGRAMS:
                response = thresholds.response_for_single_layer(response)
            found.append(
                Repetition(
                    record.gpu,
                    response,
                    text,
                    (*record.evidence, *record.failed_jobs.values()),
                    tuple(record.codes),
                )
            )
        return found


def _program(name: object, pid: object, now: float) -> str:
    """Return what distinguishes programs: the name, and for an interpreter also the hour."""
    if name is None and pid is not None:
        return f"pid {pid}"
    text = "unnamed" if name is None else str(name)
    return f"{text}, hour {int(now // APART_SECONDS)}" if text.startswith(_GENERIC) else text


def _response(record: _Record, spread: Counter[str]) -> Response | None:
    """Return `drain` where only the GPU is common, `page` where a program may be the reason."""
    own = [program for program in record.programs if spread[program] == 1]
    named = [program for program in own if not program.startswith(_GENERIC)]
    one_part = len(record.parts) == 1 and None not in record.parts
    one_address = len(record.addresses) == 1 and None not in record.addresses
    if len(named) >= PROGRAMS or (one_part and not one_address and len(record.runs) >= REPEATS):
        return "drain"
    return "page" if record.of_the_device or len(own) >= PROGRAMS else None


def _part(record: _Record) -> str:
    part = next(iter(record.parts), None) if len(record.parts) == 1 else None
    return f" in {part}" if part else ""
