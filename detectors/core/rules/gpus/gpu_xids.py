"""Detect GPU and NVSwitch faults from the driver's Xid and SXid lines, one case per root cause."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Final

import msgspec

from detectors.core.cluster.gpu_index import Gpu, GpuIndex
from detectors.core.cluster.job_state import JobState, observed_t
from detectors.core.cluster.table_quotas import eviction_candidates
from detectors.core.rules.analysis.ended_ranks import EndedRanks
from detectors.core.rules.base import ExitCause, ExitLead, Handler, Rule, RuleContext
from detectors.core.rules.gpus.gpu_job_errors import JobErrors
from detectors.core.rules.gpus.gpu_program_errors import ProgramErrors
from detectors.core.rules.gpus.gpu_xid_cases import (
    BURST_SECONDS,
    EVIDENCE_MAX,
    LOST_GPU_SECONDS,
    MACHINE_FAULTS,
    SLACK_SECONDS,
    TEARDOWN_SECONDS,
    CodeCase,
    CodeLine,
    Role,
)
from detectors.core.rules.gpus.nvlink_errors import (
    LINK_DOWN,
    RECOVER_IMEX,
    NvlinkErrors,
    suspect_imex,
)
from outrider.catalogue.codes import CodeBook, CodeMeaning, read_code, read_repeated
from outrider.catalogue.faults import RESPONSES, Response
from outrider.incidents import Evidence, VoteDetails, confirmation, vote_key
from outrider.model.job_keys import name_of
from outrider.parsers.kernel.sxid import parse_sxid
from outrider.parsers.kernel.xid import parse_xid
from outrider.signals import (
    NO_SERIES,
    PRINTED,
    GpuPayload,
    GpuStatePayload,
    KernelPayload,
    Signal,
    Subject,
    XidPayload,
)

_MAY_BE_OLD: Final = "it may be an old one, because its series was missing from Prometheus before"
#: GPUs that the text of an incident names; more are counted.
NAMED_GPUS: Final = 8
#: Suspicions end after this unless they are renewed.
LASTS_SECONDS: Final = 900.0
#: A rank that ended this long before or after a line ended because of it.
EXIT_SECONDS: Final = 120.0
#: A rank that its own watchdog aborts this soon after a line on its GPU ended because of it: the
#: watchdog turns any error of the device into an abort.
VICTIM_SECONDS: Final = 30.0
#: An operator is notified of an error that no second layer confirmed within this time.
PAGE_AFTER_SECONDS: Final = 60.0
#: An unproven error of a link may come from its other end, and on all nodes of a job. Its drain
#: waits so long: drains of them all would engage the mass-failure brake before the job's restart.
LINK_DRAIN_SECONDS: Final = 20.0
#: Lines reported later than this are old: a program's error of long ago needs nothing now, a lost
#: GPU does.
OLD_SECONDS: Final = 60.0
#: A boot begins at most this long before its first heartbeat.
BOOT_SECONDS: Final = 300.0
#: Lines that wait for a heartbeat, which identifies which boot is the present one: at most, and for
#: how long.
WAITING_MAX: Final = 1_000
WAITING_SECONDS: Final = 600.0
#: A suspicion that does not change is renewed at most this often, however many lines come.
RENEW_SECONDS: Final = 60.0
#: Cases kept of one node; the oldest leave first.
CASES_MAX: Final = 32
#: Codes of a program that ended: a 45 that names one of them has no cause in the hardware.
_APPLICATION_XIDS: Final = frozenset({13, 31, 43, 45})
#: Reason code of a GPU that repeats errors which look like a program's.
_REPEATED: Final = "program_errors_of_one_gpu"
#: Errors of one link within a day from which they are no accident (NVIDIA: more than two), at least
#: a burst apart. Links of a node counted at most.
LINK_ERRORS: Final = 3
LINK_WINDOW_SECONDS: Final = 86_400.0
LINKS_MAX: Final = 512
#: Uncorrectable memory errors that end the process which they name, and those kept of a node.
_KILLING: Final = frozenset({94, 95})
KILLED_MAX: Final = 128


def parsed(signal: Signal, payload: XidPayload) -> tuple[Signal, XidPayload]:
    """Return the signal with the fields that its text holds, unless it was parsed already."""
    if not signal.text or payload.detail is not None:
        return signal, payload
    found = parse_xid(signal.text) if signal.kind == "xid" else parse_sxid(signal.text)
    if found is None or found.value != signal.value:
        return signal, payload
    data = {**found.data, **signal.data}
    link = signal.link if signal.link is not None else found.link
    return (
        msgspec.structs.replace(signal, data=data, link=link),
        msgspec.convert(data, XidPayload),
    )


#: Report about a GPU that cannot be used -> reason, repair (None: that of the class).
_FAILED_STARTS: Final[dict[str, tuple[str, str | None]]] = {
    "gpu_init_failed": ("the driver could not start a GPU of {node}", None),
    "gpu_lost": ("a GPU of {node} is lost to the driver until the node reboots", None),
    "gpu_reset_required": ("a GPU of {node} does not work until it is reset", "reset_gpu"),
    "gpus_detached": (
        "a container on {node} has lost access to its GPUs; if they work on the host, restart the "
        "container",
        "investigate",
    ),
}


class GpuXidRule(Rule):
    """The rule for Xids and SXids of one witness.

    Args:
        gpus: the identities of the GPUs.
        codes: the catalogue's codes, with the site's overrides.
    """

    explains_stalls = ("xid", "sxid", "kernel")

    def __init__(self, context: RuleContext, gpus: GpuIndex, codes: CodeBook) -> None:
        super().__init__(context)
        self._ended = EndedRanks()
        self._job_errors = JobErrors(self.suspicions, LASTS_SECONDS)
        self.gpus = gpus
        self.codes = codes
        #: node -> its cases, oldest first.
        self.cases: dict[str, list[CodeCase]] = {}
        #: node -> its present boot, as heartbeats report it.
        self.boots: dict[str, str | int | None] = {}
        #: node -> when its present boot was first reported, if another one was known before.
        self.since: dict[str, float] = {}
        self._waiting: list[tuple[float, Signal, XidPayload]] = []
        self._programs: dict[str, ProgramErrors] = {}
        #: GPU -> when an error was last injected into it for a test.
        self._injected: dict[int, float] = {}
        #: Node -> GPU and number of a link -> when it reported errors that count if repeated.
        self._links: dict[str, dict[tuple[int, int | None], list[float]]] = {}
        #: Node -> process -> when a memory error of the GPU ended it.
        self._killed: dict[str, dict[str, float]] = {}
        self.fabrics = NvlinkErrors(context, self._drop_links)
        #: Unproven code -> when a case last began with it, and the first nodes of that series.
        self._series: dict[int, tuple[float, set[str]]] = {}

    # --- signals ---

    def reads(self) -> Mapping[str, Handler]:
        lines: dict[str, Handler] = {"xid": self._code, "sxid": self._code, "kernel": self._kernel}
        return lines | {"gpu_state": self._state}

    def _state(self, signal: Signal, payload: GpuStatePayload, now: float) -> None:
        """Act on an old error after all, if the driver still asks for a recovery of its GPU."""
        for case in self.cases.get(str(signal.node), ()) if payload.recovery_action else ():
            cause = case.cause() if case.old and not case.recovered else None
            is_own = cause and cause.reading.role != "verdict" and not _is_info(cause.reading)
            if cause and is_own and cause.gpu is self.gpus.find(signal, payload):
                case.old = False
                self._report(case, now)

    def _code(self, signal: Signal, payload: XidPayload, now: float) -> None:
        """Handle one line of the driver."""
        boot = payload.boot
        if boot is not None and signal.node in self.cluster.row:
            present = self.boots.get(signal.node)
            if (present is None and signal.node not in self.boots) or (
                present is not None and boot != present
            ):
                # Whether this is the present boot is known only with the next heartbeat: none has
                # come yet, or the log of a new boot was read before its first one.
                self._waiting.append((now, signal, payload))
                if len(self._waiting) > WAITING_MAX:
                    nodes = dict(enumerate(waiting.node for _, waiting, _ in self._waiting))
                    del self._waiting[eviction_candidates(nodes)[0]]
                return
        if (
            payload.observed_s is not None
            and payload.observed_s < self.since.get(str(signal.node), float("-inf")) - BOOT_SECONDS
        ):
            self.cluster.count("line of an older boot")
            return
        self._read(signal, payload, now)

    def node_booted(self, node: str, boot: str | int | None, again: bool, now: float) -> None:
        """Read the lines that waited for the boot to be known; retract errors of the one before."""
        self._begin_boot(node, boot, again, now, is_repair=False)

    def node_repaired(self, node: str, now: float) -> None:
        """Forget earlier errors of the node's GPUs.

        They would explain the next rank that ends there, and no new incident would be opened.
        """
        self._begin_boot(node, self.boots.get(node), True, now, is_repair=True)

    def _begin_boot(
        self, node: str, boot: str | int | None, again: bool, now: float, *, is_repair: bool
    ) -> None:
        self.boots[node] = boot
        if again:
            self.since[node] = now
        waiting, self._waiting = self._waiting, []
        for when, signal, payload in waiting:
            if signal.node != node or now - when > WAITING_SECONDS:
                self._waiting.append((when, signal, payload))
            elif boot is None or payload.boot == boot:
                self._read(signal, payload, now)
            else:
                self.cluster.count("line of an older boot")
        if again:
            self._healed_by_boot(node, now, is_repair=is_repair)

    def _healed_by_boot(self, node: str, now: float, *, is_repair: bool) -> None:
        why = "was maintained or released" if is_repair else "has booted"
        lasting = self.thresholds.outlive_a_boot
        kept = []
        for case in self.cases.get(node, ()):
            # The lines of a new boot are older than the heartbeat that reports it.
            is_recent = (case.written_t if is_repair else case.last) >= now - 1.0
            if is_recent and case.key is not None and case.opened < now:
                self.suspicions.reset_start_time(vote_key(*case.key, ""), max(now, case.last))
            if is_recent or (case.key is not None and case.key[0] in lasting):
                kept.append(case)
            else:
                self._retract(case, now, f"{node} {why} since")
        self.cases[node] = kept

    def _kernel(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Handle a kernel event of the GPU driver, or the first line of a boot."""
        if signal.node not in self.cluster.row:
            return
        match payload.event:
            case "gpu_identity":
                self._found(signal, payload, now)
            case "gpu_init_failed" | "gpu_lost" | "gpu_reset_required" | "gpus_detached":
                self._failed_start(signal, payload, now)
            case "nvlink_detect_failed":
                self._unknown_links(signal, payload, now)
            case "boot":
                self._boot_line(str(signal.node), payload.boot, now)
            case _:
                pass

    def _boot_line(self, node: str, boot: str | int | None, now: float) -> None:
        known = self.boots.get(node)
        # Live, the first boot comes with a heartbeat; a finished log has none.
        if boot is not None and boot != known and (known or not self.thresholds.sees_nodes):
            self.rules.node_booted(node, boot, True, now)
        elif not self.thresholds.sees_nodes:
            self.node_booted(node, None, True, now)

    def has_killed(self, node: str, pid: int | str | None, now: float) -> bool:
        """Return whether a memory error of a GPU has just ended this process."""
        return now - self._killed.get(node, {}).get(str(pid), float("-inf")) <= VICTIM_SECONDS

    def _found(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Handle the driver's greeting of a GPU: one that was lost before a boot is back."""
        gpu = self.gpus.find(signal, payload)
        cases = self.cases.get(str(signal.node), [])
        for case in list(cases):
            booted = self.since.get(str(signal.node), float("-inf")) > case.last
            if gpu is None or not booted or case.key is None or case.key[0] != "gpu.fallen_off_bus":
                continue
            case.found.add(id(gpu))
            if all(id(lost) in case.found for lost in case.gpus_of_cause()):
                self._retract(case, now, "the driver has found the GPU again after a boot")
                cases.remove(case)

    def _failed_start(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Handle a GPU that the driver could not start: the node shows fewer than it has."""
        node, text = str(signal.node), signal.text or "the driver could not start a GPU"
        gpu = self.gpus.find(signal, payload)
        piece = confirmation(
            now, "kernel", gpu.subject() if gpu is not None else Subject(node=node), text
        )
        for case in self.cases.get(node, ()):
            cause = case.cause()
            if cause is None or case.recovered or now - case.last > LOST_GPU_SECONDS:
                continue
            if gpu is not None and cause.gpu.is_unnamed():
                gpu = self.gpus.join(cause.gpu, gpu)
            lost = case.fault() in ("gpu.fallen_off_bus", "gpu.missing")
            if (gpu is not None and case.names(gpu)) or (lost and gpu is None):
                case.evidence.append(piece)
                self._report(case, now)
                return
        wants_reset = payload.event == "gpu_reset_required"
        if wants_reset and self.fabrics.takes_reset_line(
            gpu or self.gpus.unnamed(node),
            piece,
            written_t=observed_t(signal, payload, now),
            read_later=partial(self._failed_start, signal, payload),
        ):
            return
        # Any program can print such a line, so it proves nothing by itself.
        unproven = signal.source in PRINTED and self.thresholds.needs_second_layer
        reason, repair = _FAILED_STARTS.get(str(payload.event), _FAILED_STARTS["gpu_init_failed"])
        is_of_container = payload.event == "gpus_detached"
        unproven = unproven or is_of_container or (wants_reset and self.fabrics.may_be_echo(node))
        self.suspicions.suspect(
            "gpu.fallen_off_bus" if payload.event == "gpu_lost" else "gpu.missing",
            piece.subject,
            key_subject=Subject(node=node),
            now=now,
            response="page" if unproven else "drain",
            culprit="none" if is_of_container else None,
            repair=repair,
            decisive=not unproven,
            evidence=(piece,),
            reason=reason.format(node=node),
            reason_code=str(payload.event),
            lasts=LASTS_SECONDS,
        )

    def _unknown_links(self, signal: Signal, payload: KernelPayload, now: float) -> None:
        """Handle a GPU whose NVLinks the driver could not detect: they may be off."""
        gpu = self._device(signal, payload)
        if gpu is None:
            return
        text = signal.text or "the driver could not detect the NVLinks of a GPU"
        piece = confirmation(now, "kernel", gpu.subject(), text)
        self.suspicions.suspect(
            "gpu.nvlink",
            gpu.subject(),
            key_subject=gpu.key(),
            now=now,
            response="watch",
            decisive=False,
            evidence=(piece,),
            reason="the driver could not detect the GPU's NVLinks: they may be off",
            reason_code="links_unknown",
            lasts=LASTS_SECONDS,
        )

    def _drop_links(self, node: str, since: float, now: float, reason: str) -> None:
        known = self.suspicions.find("gpu.missing", Subject(node=node))
        if known and known.reason_code == "gpu_reset_required" and known.since >= since:
            self.suspicions.retract_subject("gpu.missing", Subject(node=node), now, reason)
        cases = self.cases.get(node, [])
        for case in [case for case in cases if case.cause() and case.fault() == "gpu.nvlink"]:
            if case.last >= since:
                self._retract(case, now, reason)
                cases.remove(case)

    def _is_of_fabric(
        self, signal: Signal, payload: XidPayload, reading: CodeMeaning, gpu: Gpu, now: float
    ) -> bool:
        if payload.recovery and payload.recovery.to == RECOVER_IMEX:
            suspect_imex(self, gpu.node, self._evidence(signal, reading, "cause", gpu, now))
            return True
        named = payload.caused_by
        causes = (line for case in self.cases.get(gpu.node, ()) for line in case.of_role("cause"))
        is_known = any(
            line.reading.code.code == named and now - line.last <= TEARDOWN_SECONDS
            for line in causes
        )
        return signal.kind == "xid" and self.fabrics.takes(
            gpu,
            reading,
            signal.link if signal.text else 0,  # only a line can show that it has no link
            self._evidence(signal, reading, "cause", gpu, now),
            written_t=observed_t(signal, payload, now),
            follows=None if is_known else named,
            read_later=partial(self._read, signal, payload),
        )

    def _read(self, signal: Signal, payload: XidPayload, now: float) -> None:
        signal, payload = parsed(signal, payload)
        reading = read_code(signal, self.codes)
        if payload.may_be_old and reading.response in ("page", "drain", "restart"):
            reading = replace(reading, response="page", decisive=False, note=_MAY_BE_OLD)
        gpu = self._device(signal, payload)
        if gpu is None:
            self.cluster.count("code of an unknown card")
            return
        if reading.role == "injected":
            self._injected[id(gpu)] = now
            self.cluster.count("injected code")
            return
        if signal.kind == "xid":
            gpu = self.gpus.join_by_code(gpu, reading.code.code, now)
            if reading.if_repeated and self._is_repeated(gpu, signal.link, now):
                reading = read_repeated(reading, reading.if_repeated)
            if reading.code.code in _KILLING and payload.pid:
                killed = self._killed.setdefault(gpu.node, {})
                if len(killed) >= KILLED_MAX:
                    del killed[next(iter(killed))]
                killed[str(payload.pid)] = now
        if self._is_of_fabric(signal, payload, reading, gpu, now):
            return
        pid = payload.pid if isinstance(payload.pid, int) else None
        placed: tuple[CodeCase, Role] | None
        if faulted := self._program_behind(gpu, reading, pid, now):
            reading = replace(reading, role="secondary", response="ignore")
            placed = faulted, "consequence"
        else:
            placed = self._assign_case(gpu, reading, payload, now)
        if placed is None:
            return
        case, role = placed
        if case.recovered and role == "consequence":
            return
        line = case.add(gpu, reading, role, now, pid)
        case.written_t = max(case.written_t, observed_t(signal, payload, now))
        if role == "cause" and line is not None:
            self._absorb_early(case, gpu.node, now)
        if reading.recovered:
            self._retract(case, now, "the driver reports that the GPU has recovered")
            case.recovered = True
            return
        rows = len(case.rows)
        if reading.code.code == 63 and rows < EVIDENCE_MAX:
            case.rows.add(str(payload.address))
        observed = payload.observed_s
        case.old = observed is not None and signal.t - observed > OLD_SECONDS
        cause = case.cause()
        # Where the line of the cause is missing, the line that names it is the hardware's evidence.
        is_only_proof = cause is not None and cause.unseen and payload.caused_by is not None
        piece = self._evidence(signal, reading, "cause" if is_only_proof else role, gpu, now)
        if role == "note" and reading.role == "app":
            self._program_error(gpu, reading, payload, piece, now)
        if line is None and rows == len(case.rows) and case.renew_at > now:
            return  # a flood of one line
        if len(case.evidence) < EVIDENCE_MAX and all(
            piece.text != known.text for known in case.evidence
        ):
            case.evidence.append(piece)
        self._add_earlier_exits(case, now)
        self._report(case, now)

    def _is_repeated(self, gpu: Gpu, link: int | None, now: float) -> bool:
        """Count an error of a link; return whether it has reported too many."""
        links = self._links.setdefault(gpu.node, {})
        if len(links) >= LINKS_MAX:
            del links[next(iter(links))]
        times = links.setdefault((id(gpu), link), [])
        if not times or now - times[-1] > BURST_SECONDS:
            times.append(now)
        times[:] = [t for t in times[-LINK_ERRORS:] if now - t <= LINK_WINDOW_SECONDS]
        return len(times) >= LINK_ERRORS

    def _device(self, signal: Signal, payload: GpuPayload) -> Gpu | None:
        """Return the GPU or NVSwitch that a line is about, if need be one without a name."""
        found = self.gpus.find(signal, payload)
        if found is not None or signal.node not in self.cluster.row:
            return found
        return self.gpus.unnamed(str(signal.node))

    def _evidence(
        self, signal: Signal, reading: CodeMeaning, role: Role, gpu: Gpu, now: float
    ) -> Evidence:
        text = signal.text or f"{signal.kind} {signal.value} ({reading.code.meaning})"
        if gpu.pci is not None and gpu.pci not in text:
            text = f"{gpu.pci}: {text}"  # the same sentence may come of several GPUs
        return Evidence(
            t=now,
            kind=signal.kind,
            subject=gpu.subject(),
            effect="neutral" if role == "consequence" else "confirm",
            text=f"{text} [{signal.source or '?'}]",
        )

    # --- which case a line belongs to ---

    def _assign_case(
        self, gpu: Gpu, reading: CodeMeaning, payload: XidPayload, now: float
    ) -> tuple[CodeCase, Role] | None:
        """Return the case that a line belongs to, and its part in it; None if it needs no case."""
        cases = [
            case
            for case in self.cases.get(gpu.node, ())
            if now - case.last <= self.thresholds.xid_case_seconds or reading.recovered
        ]
        own = next((case for case in reversed(cases) if case.names(gpu)), None)
        if reading.role == "verdict":
            return self._assign_verdict(gpu, reading, own, cases, now)
        if reading.role in ("root", "severity"):
            sharing = [case for case in cases if case.shares_cause(reading.fault, now)]
            alike = [case for case in sharing if case.fault() == reading.fault in MACHINE_FAULTS]
            if alike:
                return alike[0], "cause"
            if own is None or own.recovered:
                own = next(iter(sharing), None)
            return own or self._open(gpu.node, now), "cause"
        if reading.role == "info":
            return self._noted(gpu, None, cases, now) or self._open(gpu.node, now), "note"
        named = payload.caused_by
        explaining = [case for case in cases if case.explains(named, now)]
        if explaining:
            return own if own in explaining else explaining[0], "consequence"
        if named is not None and named not in _APPLICATION_XIDS:
            return self._assign_unseen(gpu, named, cases, now), "consequence"
        program = str(payload.name or payload.pid or "")
        case = self._noted(gpu, program, cases, now) or self._open(gpu.node, now)
        case.program = program
        return case, "note"

    def _program_behind(
        self, gpu: Gpu, reading: CodeMeaning, pid: int | None, now: float
    ) -> CodeCase | None:
        """Return the case of the program whose fault made a context switch time out (109)."""
        if reading.code.code != 109 or reading.code.overridden:
            return None
        cases = self.cases.get(gpu.node, ())
        return next((case for case in cases if case.has_program_fault(gpu, pid, now)), None)

    def _absorb_early(self, case: CodeCase, node: str, now: float) -> None:
        """Join consequences that were printed just before their cause."""
        cases = self.cases[node]
        for other in list(cases):
            lines = other.of_role("note")
            early = now - other.last <= SLACK_SECONDS and len(lines) == len(other.lines)
            if (
                other is not case
                and early
                and all(line.reading.role == "secondary" for line in lines)
            ):
                case.absorb(other)
                cases.remove(other)

    def _assign_verdict(
        self,
        gpu: Gpu,
        reading: CodeMeaning,
        own: CodeCase | None,
        cases: list[CodeCase],
        now: float,
    ) -> tuple[CodeCase, Role] | None:
        """Assign the driver's verdict (154): it belongs to the latest case of its GPU."""
        if own is not None and not (own.recovered and not reading.recovered):
            return own, "verdict"
        if reading.recovered or now - self._injected.get(id(gpu), float("-inf")) <= BURST_SECONDS:
            return None
        noted = next(
            (
                case
                for case in reversed(cases)
                if any(line.gpu is gpu and _is_info(line.reading) for line in case.of_role("note"))
                and now - case.last <= BURST_SECONDS
            ),
            None,
        )
        if noted is None:  # the GPUs that share a failed NVLink need a reset too
            linked = (case for case in cases if case.cause() and case.fault() == "gpu.nvlink")
            shared = next((case for case in linked if case.shares_cause("gpu.nvlink", now)), None)
            return shared or self._open(gpu.node, now), "verdict"
        for line in noted.of_role("note"):
            # What was only noted is what the driver now wants repaired.
            if line.gpu is gpu and _is_info(line.reading):
                line.role = "cause"
        return noted, "verdict"

    def _noted(
        self, gpu: Gpu, program: str | None, cases: list[CodeCase], now: float
    ) -> CodeCase | None:
        """Return the case of errors without a known cause that one more such line belongs to."""
        for case in cases:
            if case.of_role("cause", "verdict") or now - case.last > TEARDOWN_SECONDS:
                continue
            same = any(line.gpu is gpu for line in case.lines.values())
            if case.program == program and (same or program):
                return case
        return None

    def _open(self, node: str, now: float) -> CodeCase:
        cases = self.cases.setdefault(node, [])
        self._forget(cases, now)
        if len(cases) >= CASES_MAX:
            del cases[0]
        cases.append(CodeCase(now, now))
        return cases[-1]

    def _assign_unseen(self, gpu: Gpu, code: int, cases: list[CodeCase], now: float) -> CodeCase:
        """Return the case of an error that a 45 names, and whose own line did not come."""
        reading = read_code(Signal(t=now, kind="xid", value=code), self.codes)
        sharing = (case for case in cases if case.shares_cause(reading.fault, now))
        case = next(sharing, None) or self._open(gpu.node, now)
        least: Response = "restart" if code == LINK_DOWN else "page"
        response = max((reading.response, least), key=RESPONSES.index)
        note = "Xid 45 names it as its cause; its own line is missing"
        reading = replace(reading, role="root", response=response, decisive=False, note=note)
        if (line := case.add(gpu, reading, "cause", now)) is not None:
            line.unseen = True
        return case

    # --- other layers of evidence ---

    def explain_exit(self, state: JobState, rank: int, text: str, now: float) -> ExitCause:
        """Return whether an error of the node's GPUs explains the exit, which then confirms it."""
        job = state.key
        node, index = self.cluster.slot_of(state, rank)
        self._rank_failed(job, rank, node, index, now)
        echoed = (
            other for other in self.fabrics.culprits_of(node, now) if other in state.node_ranks
        )
        cases = [
            case for name in dict.fromkeys((node, *echoed)) for case in self.cases.get(name, ())
        ]
        for case in sorted(cases, key=lambda case: not _is_about(case, index)):
            cause = case.cause()
            if cause is None or case.recovered or case.old or now - case.last > EXIT_SECONDS:
                continue
            if case.response() in ("ignore", "watch") and self.thresholds.sees_jobs:
                continue  # such an error ends no rank, and its incident would not restart the job
            if case.is_widespread and len(state.exits) > self.policy.brake_nodes:
                continue  # neither the error nor the exit sets this node apart
            case.evidence.append(_exit_evidence(job, rank, text, now))
            self._report(case, now)
            return True
        return self.fabrics.note_stop(state, _exit_evidence(job, rank, text, now))

    def exit_lead(self, state: JobState, rank: int, now: float) -> ExitLead | None:
        """Return a lead if the driver has just reported a fault of the rank's own GPU."""
        node, index = self.cluster.slot_of(state, rank)
        is_suspected = any(
            _is_about(case, index) and now - case.last <= VICTIM_SECONDS and not case.old
            for case in self.cases.get(node, ())
            if not case.recovered
        )
        return ExitLead(is_suspected=True) if is_suspected else None

    def job_described(self, state: JobState, now: float) -> None:
        """Restart a job that begins on a node whose fault came between two of its attempts."""
        for node, cases in self.cases.items() if state.attempt > 1 and not state.ended else ():
            for case in cases if node in state.node_ranks else ():
                if case.met_job is False:
                    self._report(case, now)

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a stalled job: errors of its nodes' GPUs explain it, unless many have them."""
        state = self.cluster.jobs.get(job)
        for node in state.node_ranks if state is not None and self.cases else ():
            for case in self.cases.get(node, ()):
                if case.cause() is None or case.old or case.recovered or case.is_widespread:
                    continue
                if any(piece.kind == "step" for piece in case.evidence):
                    continue
                case.evidence.append(confirmation(now, "step", Subject(job=job), text))
                self._report(case, now)

    def _add_earlier_exits(self, case: CodeCase, now: float) -> None:
        """Add the exits that were reported before the line: kernel logs are read with delay."""
        cause = case.cause()
        if cause is None:
            return
        for state in self.cluster.latest_on(cause.gpu.node):
            for rank in sorted(state.exits.keys() & state.node_ranks[cause.gpu.node]):
                code, when = state.exits[rank]
                same = cause.gpu.index in (None, self.cluster.slot_of(state, rank)[1])
                if same and now - when <= EXIT_SECONDS and code not in (0, -15, 143):
                    text = f"rank {rank} of {state.name} ended with {code}"
                    if all(piece.text != text for piece in case.evidence):
                        case.evidence.append(_exit_evidence(state.key, rank, text, now))

    # --- suspicions ---

    def _report(self, case: CodeCase, now: float) -> None:
        """Update the suspicion of a case."""
        cause = case.cause()
        if cause is None:
            self._report_notes(case, now)
            return
        layered = len({piece.layer for piece in case.evidence if piece.effect == "confirm"}) > 1
        response, decisive = case.response(), case.decisive() or layered
        if decisive and not layered and self.thresholds.needs_second_layer:
            response = case.response(decisive=True)
        is_busy = bool(self.cluster.jobs_on(cause.gpu.node))
        may_be_remote = case.fault() == "gpu.nvlink" and not (decisive or case.waited)
        waits = may_be_remote and self.thresholds.needs_second_layer
        if response == "restart":
            case.met_job = case.met_job or is_busy
            if not (decisive or waits or case.old) and self._is_widespread(case, cause, now):
                response = "page"
        if response == "restart" and not (is_busy or waits):
            # Nothing runs there: keep the node out of work, which harms no job.
            response, decisive = "drain", True
        needs_nothing = case.fault() == "gpu.ecc_contained" and case.repair() == "none"
        is_proven = is_busy and (layered or not self.thresholds.needs_second_layer)
        if (case.old and not cause.reading.decisive) or (needs_nothing and not is_proven):
            response = "watch"
        elif case.old and response == "restart" and now - case.written_t > LASTS_SECONDS:
            response = "drain"  # what runs there now has survived it, or has begun after it
        # NVML's event of an NVLink error may come before or after the line that has its severity.
        awaits_line = response == "page" and cause.reading.lacks_severity and not layered
        is_unproven = response in ("drain", "restart") and not decisive
        may_stop_jobs = None
        lacks_layer = (awaits_line or is_unproven) and self.thresholds.needs_second_layer
        drains = response == "restart"
        if lacks_layer and drains and not waits:
            response, decisive = "drain", True
            may_stop_jobs = _needs_operator(case) or None
        elif lacks_layer:
            if case.page_at is None:
                case.page_at = now + (LINK_DRAIN_SECONDS if drains else PAGE_AFTER_SECONDS)
                self.wake_at(case.page_at)
            if awaits_line:
                response = "page" if case.waited and not self._is_nonfatal(cause) else "watch"
            elif case.waited:
                response = "page" if _needs_operator(case) else "watch"
        name = "SXid" if cause.reading.code.code > 9999 else "Xid"
        text = "" if cause.reading.is_inferred else f"{name} {cause.reading.code.code}: "
        text += cause.reading.code.meaning
        text += f"; {cause.reading.note}" if cause.reading.note else ""
        if case.fault() == "gpu.nvlink" and self.cluster.nvlink.of(cause.gpu.node):
            text += "; the other GPUs of its NVLink domain may need a reset too (nvidia-smi -q)"
        if case.is_widespread:
            text += "; several nodes report it at once, so check their job and their driver"
        for verdict in case.of_role("verdict"):
            if verdict is not cause:
                text += f"; {verdict.reading.note} (Xid {verdict.reading.code.code})"
        sure = decisive or response in ("page", "watch")
        self._suspect(
            case,
            now,
            response=response,
            sure=sure,
            decisive=decisive,
            text=text,
            may_stop_jobs=may_stop_jobs,
        )

    def _is_widespread(self, case: CodeCase, cause: CodeLine, now: float) -> bool:
        """Count an unproven error once; return whether `brake_nodes` others have just had it.

        Draining all nodes of a job would use up the hourly limits, which its restart needs too.
        """
        policy = self.policy
        if case.is_widespread is None and self.thresholds.needs_second_layer:
            last, first = self._series.get(cause.reading.code.code, (now, set()))
            if now - last > policy.brake_window_seconds:
                first.clear()
            if len(first) < max(1, policy.brake_nodes):
                first.add(cause.gpu.node)
            self._series[cause.reading.code.code] = (now, first)
            case.is_widespread = cause.gpu.node not in first
        return bool(case.is_widespread)

    def _is_nonfatal(self, event: CodeLine) -> bool:
        """Return whether the kernel has reported the same error, and as harmless."""
        return any(
            line.gpu is event.gpu and line.reading.code is event.reading.code
            for case in self.cases.get(event.gpu.node, ())
            for line in case.of_role("note")
        )

    def _report_notes(self, case: CodeCase, now: float) -> None:
        """Show errors without a known cause.

        A link that only reacts to an error elsewhere needs an operator if that error is not
        reported soon.
        """
        line = max(case.lines.values(), key=lambda line: RESPONSES.index(line.reading.response))
        code, response = line.reading.code, line.reading.response
        if response == "ignore":
            return
        text = f"Xid {code.code}: {code.meaning}"
        if response == "watch":
            text += "; by itself no fault"
            job = self.cluster.rank_on(line.gpu.node, line.gpu.index, line.gpu.uuid).job
            is_own = job is None or case.key is not None or line.reading.fault != "job.app_error"
            if not is_own and self._job_errors.takes(str(job), line.gpu, text, case.evidence, now):
                case.renew_at = now + RENEW_SECONDS
                return
        else:
            text += f"; {line.reading.note}: check the device at the other end of the link"
            if case.page_at is None:
                case.page_at = now + PAGE_AFTER_SECONDS
                self.wake_at(case.page_at)
            if not case.waited and self.thresholds.is_ongoing:
                response = "watch"
        self._suspect(case, now, response=response, sure=True, decisive=False, text=text)

    def _suspect(
        self,
        case: CodeCase,
        now: float,
        *,
        response: str,
        sure: bool,
        decisive: bool,
        text: str,
        may_stop_jobs: bool | None = None,
    ) -> None:
        line = case.cause() or max(
            case.lines.values(), key=lambda line: RESPONSES.index(line.reading.response)
        )
        asking = case.of_role("cause", "verdict")
        fault, gpu = case.fault() if asking else line.reading.fault, line.gpu
        gpus = case.gpus_of_cause() if asking else []
        several = len(gpus) > 1 and fault in MACHINE_FAULTS
        whole_node = False
        subject, occupant = gpu.subject(), self.cluster.rank_on(gpu.node, gpu.index, gpu.uuid)
        if several:
            subject = gpu.subject()  # the first one; its rank alone is not what matters
            names = ", ".join(str(gpu.pci or gpu.index) for gpu in gpus[:NAMED_GPUS])
            text = (
                f"{len(gpus)} GPUs of {gpu.node} at once ({names}): {text}; check what they share"
            )
        elif whole_node := not asking and len({id(line.gpu) for line in case.lines.values()}) > 1:
            subject = Subject(node=gpu.node)  # one program on several GPUs
        else:
            subject |= occupant
        dead = {
            state.key: self._ended.listed_by(gpu.node, state)
            for state in self.cluster.jobs_on(gpu.node)
        }
        if fault == "gpu.fallen_off_bus" and occupant.job and occupant.rank is not None:
            dead[occupant.job].add(occupant.rank)
        key = (fault, gpu.key())
        before, case.key = case.key, key
        replaced, case.replaced = case.replaced, []
        if before is not None and before != key:
            replaced.append(vote_key(*before, ""))
        case.renew_at = now + RENEW_SECONDS
        may_be_old = all(entry.reading.note == _MAY_BE_OLD for entry in asking or [line])
        self.suspicions.suspect(
            fault,
            subject,
            key_subject=key[1],
            whole_node=whole_node,
            now=now,
            sure=sure,
            decisive=decisive,
            response=response,
            repair=case.repair() if asking else line.reading.repair,
            evidence=tuple(case.evidence),
            reason=text,
            reason_code=NO_SERIES if may_be_old else f"code_{response}",
            details=VoteDetails(
                codes=sorted({line.reading.code.code for line in case.lines.values()}),
                root=line.reading.code.code,
                lines=case.count(),
                dead_ranks={job: sorted(ranks) for job, ranks in dead.items() if ranks},
                replaces=tuple(replaced),
                may_stop_jobs=may_stop_jobs,
            ),
            lasts=LASTS_SECONDS,
            culprit="node" if several else "app" if line.reading.role == "app" else None,
        )
        for old_key in replaced:
            self.suspicions.retract(old_key, now, f"it is {fault}")

    def _program_error(
        self, gpu: Gpu, reading: CodeMeaning, payload: XidPayload, piece: Evidence, now: float
    ) -> None:
        """Count a program's error, and suspect a GPU that repeats such errors."""
        errors = self._programs.setdefault(gpu.node, ProgramErrors())
        if errors.add(gpu, reading, payload, piece, now):
            self._report_repetitions(errors, now)

    def _rank_failed(self, job: str, rank: int, node: str, index: int | None, now: float) -> None:
        """Handle a rank that failed: different jobs that one GPU breaks are a second layer."""
        errors = self._programs.get(node)
        gpu = self.gpus.at(node, index) if errors is not None else None
        if errors is not None and gpu is not None:
            piece = _exit_evidence(
                job, rank, f"rank {rank} of {name_of(job)} failed on this GPU", now
            )
            if errors.add_failed_job(gpu, job, piece):
                self._report_repetitions(errors, now)

    def _report_repetitions(self, errors: ProgramErrors, now: float) -> None:
        repeating = errors.repetitions(self.thresholds)
        for other in errors.suspected - {repetition.gpu for repetition in repeating}:
            reason = "program errors now come on other GPUs, or in other parts of the GPU, too"
            known = self.suspicions.find("gpu.other", other.key())
            if known is not None and known.reason_code == _REPEATED:
                self.suspicions.retract_subject("gpu.other", other.key(), now, reason)
        errors.suspected = {repetition.gpu for repetition in repeating}
        for repetition in repeating:
            self.suspicions.suspect(
                "gpu.other",
                self.cluster.gpu_subject(repetition.gpu),
                key_subject=repetition.gpu.key(),
                now=now,
                response=repetition.response,
                repair="investigate",
                decisive=False,
                evidence=repetition.evidence,
                reason=repetition.text,
                reason_code=_REPEATED,
                details=VoteDetails(codes=list(repetition.codes), root=repetition.codes[-1]),
                lasts=LASTS_SECONDS,
            )

    def _retract(self, case: CodeCase, now: float, reason: str) -> None:
        if case.key is not None:
            self.suspicions.retract(vote_key(*case.key, ""), now, reason)
            case.key = None

    # --- time ---

    def advance(self, now: float) -> None:
        """Notify operators of errors without a second layer of evidence; forget what is over."""
        for node, cases in list(self.cases.items()):
            self._forget(cases, now)
            for case in cases:
                if case.page_at is None or case.waited:
                    continue
                if now >= case.page_at:
                    case.waited = True
                    self._report(case, now)
                else:
                    self.wake_at(case.page_at)
            if not cases:
                del self.cases[node]

    def _forget(self, cases: list[CodeCase], now: float) -> None:
        """Remove cases that are over; in a record the driver may report a recovery much later."""
        if self.thresholds.is_ongoing:
            cases[:] = [
                case for case in cases if now - case.last <= self.thresholds.xid_case_seconds
            ]


def _is_info(reading: CodeMeaning) -> bool:
    return reading.role == "info"


def _is_about(case: CodeCase, index: int | None) -> bool:
    """Return whether a cause or verdict of the case is about the GPU with this index."""
    return any(line.gpu.index == index for line in case.of_role("cause", "verdict"))


def _needs_operator(case: CodeCase) -> bool:
    """Return whether an unconfirmed error needs an operator.

    Where the vendor only asks for the program to be restarted and no program ended, there is
    nothing to do.
    """
    cause = case.cause()
    assert cause is not None
    action = cause.reading.code.action
    harmless = action.startswith(("RESTART_APP", "IGNORE")) and "RESET" not in action
    return not harmless or cause.reading.response != case.response()


def _exit_evidence(job: str, rank: int, text: str, now: float) -> Evidence:
    return confirmation(now, "process_exit", Subject(job=job, rank=rank), text)
