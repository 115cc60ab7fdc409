"""Group the Xid lines of one GPU fault, select the root cause, and derive the response.

Sources of the rules: NVIDIA's Xid catalog and its work flows (see `outrider.catalogue.codes`).
"""

from dataclasses import dataclass, field, replace
from typing import Final, Literal

from detectors.core.cluster.gpu_index import Gpu
from outrider.catalogue.codes import CodeMeaning
from outrider.catalogue.faults import RESPONSES, Repair, Response
from outrider.incidents import Evidence, vote_key
from outrider.signals import Subject

#: Which class names a case of several lines: the one that explains the others first.
PRECEDENCE: Final = (
    "gpu.fallen_off_bus",
    "gpu.ecc_uncontained",
    "gpu.row_remap_failed",
    "gpu.ecc_contained",
    "gpu.driver_hang",
    "gpu.nvlink",
    "gpu.gsp_hang",
    "gpu.missing",
    "gpu.ecc_corrected",
    "gpu.row_remap_pending",
    "gpu.thermal",
    "gpu.other",
)
#: None of these explains the others: the one that was reported first names the case.
_EQUAL_PRIORITY_FAULTS: Final = frozenset({"gpu.driver_hang", "gpu.nvlink", "gpu.gsp_hang"})
#: Several GPUs that fail in one of these ways at once share a slot, a power supply, a PCIe switch
#: or a driver, so the machine is the culprit.
MACHINE_FAULTS: Final = frozenset(
    {"gpu.fallen_off_bus", "gpu.gsp_hang", "gpu.driver_hang", "gpu.missing"}
)
#: What a lost GPU takes with it: its links, and its firmware's answers.
_WITH_A_LOST_GPU: Final = MACHINE_FAULTS - {"gpu.missing"} | {"gpu.nvlink", "gpu.other"}
#: GPUs that fail within this time of each other have one cause: link errors reach all ends within
#: milliseconds, exporters are read each 15 to 30 s. A lost GPU's consequences take longer.
BURST_SECONDS: Final = 30.0
LOST_GPU_SECONDS: Final = 60.0
#: Records of one event may be printed out of order by this much.
SLACK_SECONDS: Final = 2.0
#: Processes of a job end within this time of the fault; time-outs of a minute are usual.
TEARDOWN_SECONDS: Final = 300.0
#: One remapped row is normal; this many in one burst show memory that is failing.
ROWS_MANY: Final = 3
#: Pairs of code and device kept of one case; a machine of 16 GPUs and 6 switches stays below.
LINES_MAX: Final = 128
#: Evidence kept of one case.
EVIDENCE_MAX: Final = 20

Role = Literal["cause", "verdict", "consequence", "note"]


@dataclass(slots=True, eq=False)
class CodeLine:
    """One code of one device. `unseen`: another line names it, its own was not received."""

    gpu: Gpu
    reading: CodeMeaning
    role: Role
    first: float
    last: float
    count: int = 1
    unseen: bool = False
    #: The process that it named last.
    pid: int | None = None


@dataclass(slots=True, eq=False)
class CodeCase:
    """All lines of one fault of one node's GPUs, NVLinks or NVSwitches."""

    opened: float
    last: float
    lines: dict[tuple[int, int], CodeLine] = field(default_factory=dict)
    evidence: list[Evidence] = field(default_factory=list)
    #: Addresses of remapped rows.
    rows: set[str] = field(default_factory=set)
    #: GPUs that the driver has found again after a boot.
    found: set[int] = field(default_factory=set)
    #: Program whose own errors these are, where no cause is known.
    program: str | None = None
    #: Identity under which the witness suspects it now.
    key: tuple[str, Subject] | None = None
    #: Keys of suspicions that this case explains, and that its next vote replaces.
    replaced: list[str] = field(default_factory=list)
    #: When an operator is notified although no second layer of evidence came.
    page_at: float | None = None
    #: That time has passed.
    waited: bool = False
    #: When an unchanged suspicion must be renewed.
    renew_at: float = float("-inf")
    #: When its newest line was written; `last` is when one arrived.
    written_t: float = float("-inf")
    #: The line was reported long after it was written.
    old: bool = False
    #: The driver reported that the GPU has recovered; what follows is still a consequence.
    recovered: bool = False
    #: It asks for a restart, and whether a job has run on its node since; None: it does not.
    met_job: bool | None = None
    #: Too many other nodes had its code just before; None: it has not been counted.
    is_widespread: bool | None = None

    def add(
        self, gpu: Gpu, reading: CodeMeaning, role: Role, now: float, pid: int | None = None
    ) -> CodeLine | None:
        """Add one line; return it unless it repeats an earlier one."""
        self.last = now
        key = (reading.code.code, id(gpu))
        known = self.lines.get(key)
        if known is None:
            if len(self.lines) >= LINES_MAX:
                return None
            known = self.lines[key] = CodeLine(gpu, reading, role, now, now, pid=pid)
            return known
        known.last = now
        known.count += 1
        known.pid = pid or known.pid
        if known.role == "note" and role != "note":
            known.role, known.reading = role, reading
            return known
        repeats = bool(known.reading.if_repeated and reading.repair == known.reading.if_repeated)
        if repeats or reading.gravity > known.reading.gravity:
            known.reading = reading
            return known
        return None

    def absorb(self, other: CodeCase) -> None:
        """Take in lines that were reported just before their cause."""
        for key, line in other.lines.items():
            line.role = "consequence"
            self.lines.setdefault(key, line)
        self.evidence += [replace(piece, effect="neutral") for piece in other.evidence]
        if other.key is not None:
            self.replaced.append(vote_key(*other.key, ""))

    def of_role(self, *roles: Role) -> list[CodeLine]:
        """Return the lines with one of the roles, in order of their first report."""
        return [line for line in self.lines.values() if line.role in roles]

    def count(self) -> int:
        """Return the number of lines, rounded up to a power of two.

        A flood of one code then changes the witness's vote rarely.
        """
        lines = sum(line.count for line in self.lines.values())
        return 1 << (lines - 1).bit_length() if lines else 0

    def names(self, gpu: Gpu) -> bool:
        """Return whether a cause or a verdict is about this device."""
        return any(line.gpu is gpu for line in self.of_role("cause", "verdict"))

    def has_program_fault(self, gpu: Gpu, pid: int | None, now: float) -> bool:
        """Return whether this process (None: any) has just faulted on the GPU by its own error."""
        return any(
            line.gpu is gpu
            and line.reading.code.code in (13, 31)
            and now - line.last <= BURST_SECONDS
            and (not pid or not line.pid or pid == line.pid)
            for line in self.of_role("note")
        )

    # --- which line is the cause ---

    def fault(self) -> str:
        """Return the fault class that explains the other lines."""
        asking = self.of_role("cause") or self.of_role("verdict")
        faults = {line.reading.fault for line in asking}
        codes = {line.reading.code.code for line in asking}
        if 94 in codes and not codes & {95, 140} and "gpu.fallen_off_bus" not in faults:
            # The damage stayed in one process, whatever 48 reports beside it.
            worn_memory_fault = "gpu.row_remap_failed"
            return worn_memory_fault if worn_memory_fault in faults else "gpu.ecc_contained"
        found = next((fault for fault in PRECEDENCE if fault in faults), min(faults))
        if found in _EQUAL_PRIORITY_FAULTS:
            found = next(
                line for line in asking if line.reading.fault in _EQUAL_PRIORITY_FAULTS
            ).reading.fault
        return found

    def cause(self) -> CodeLine | None:
        """Return the line that names the culprit; None if no cause is known."""
        causes = self.of_role("cause")
        if not causes:
            return next(iter(self.of_role("verdict")), None)
        fault = self.fault()
        codes = (94, 48) if fault == "gpu.ecc_contained" else ()
        fits = [
            line
            for line in causes
            if line.reading.fault == fault or line.reading.code.code in codes
        ]
        return next(iter(fits or causes))

    def gpus_of_cause(self) -> list[Gpu]:
        """Return the devices that failed in the way that names the case."""
        causes = self.of_role("cause")
        fault = self.fault() if causes else ""
        failed = {id(line.gpu): line.gpu for line in causes if line.reading.fault == fault}
        return list(failed.values())

    def shares_cause(self, fault: str, now: float) -> bool:
        """Return whether a fault that is now reported of another GPU has the cause of this case."""
        cause = self.cause()
        if self.recovered or cause is None or cause.role == "verdict":
            return False
        gap, faults = now - cause.first, {fault, self.fault()}
        if "gpu.fallen_off_bus" in faults:
            return gap <= LOST_GPU_SECONDS and faults <= _WITH_A_LOST_GPU
        if faults == {"gpu.nvlink"}:
            return gap <= BURST_SECONDS
        if "gpu.nvlink" in faults:  # the links of a failing GPU go down with it
            return gap <= SLACK_SECONDS and "gpu.ecc_contained" not in faults
        return len(faults) == 1 and faults <= MACHINE_FAULTS and gap <= BURST_SECONDS

    def explains(self, named: int | None, now: float) -> bool:
        """Return whether a consequence that is reported now belongs to this case.

        Args:
            named: the code that the consequence gives as its cause, if it does.
        """
        asking = self.of_role("cause", "verdict")
        if not asking or now - self.last > TEARDOWN_SECONDS:
            return False
        if named is not None:
            return any(line.reading.code.code == named for line in self.lines.values())
        return self.response() != "watch"

    # --- what the lines ask for ---

    def response(self, *, decisive: bool = False) -> Response:
        """Return the strongest response that the lines ask for.

        Args:
            decisive: count only errors that need no second layer of evidence, and the driver's
                verdicts on them.
        """
        lines = [
            line
            for line in self.of_role("cause", "verdict")
            if not decisive or line.reading.decisive or line.role == "verdict"
        ]
        asked: list[Response] = ["watch", *(line.reading.response for line in lines)]
        if len(self.rows) >= ROWS_MANY and not decisive:
            asked.append("drain")
        return max(asked, key=RESPONSES.index)

    def decisive(self) -> bool:
        """Return whether one of the causes needs no second layer of evidence."""
        return any(line.reading.decisive for line in self.of_role("cause", "verdict"))

    def repair(self) -> Repair:
        """Return the repair that the driver asks for, else that of the cause."""
        cause = self.cause()
        assert cause is not None
        own = cause.reading.repair
        if (
            self.fault() in ("gpu.fallen_off_bus", "gpu.row_remap_failed")
            or cause.reading.code.overridden
        ):
            return own
        wanted = [line.reading.repair for line in self.of_role("verdict")]
        if "reboot_node" in wanted:
            return "reboot_node"
        codes = {line.reading.code.code for line in self.of_role("cause")}
        if "reset_gpu" in wanted or codes & {63, 160}:
            return "check_link" if own == "check_link" else "reset_gpu"
        return own
