"""Analyze stack dumps to find the ranks whose stacks differ from those of the waiting ranks."""

import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.file_batch import analyzer_of
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.kernel.embedded_lines import KernelLines
from outrider.catalogue import Culprit, Repair, Response
from outrider.parsers.dumps.stack_activity import Activity, thread_activity
from outrider.parsers.dumps.stack_locations import activity_of
from outrider.parsers.dumps.stacks import (
    Frame,
    KernelSection,
    ProcessStack,
    StackDump,
    Thread,
)
from outrider.parsers.dumps.stalls import OUTLIER_PART, Stall
from outrider.signals import StackLocation, StacksPayload, Subject


def gil_holder(process: ProcessStack) -> Thread | None:
    """Return another thread than the main one that holds the GIL and works."""
    main = process.main
    return next(
        (thread for thread in process.threads if thread is not main and "gil" in thread.flags), None
    )


_HUNG: Final = re.compile(
    r"task (?P<name>\S{1,64}?):(?P<pid>\d{1,9}) blocked for more than (?P<seconds>\d{1,9}) seconds"
)
_STORAGE: Final = re.compile(
    r"\b(?:nfs\d?_\w+|rpc_\w+|\w*lustre\w*|ll_\w+|osc_\w+|cl_\w+|ptlrpc_\w+|ceph_\w+|gpfs\w*|"
    r"mmfs\w*|beegfs\w*|wekafs\w*|fuse_\w+|ext4_\w+|xfs_\w+|jbd2_\w+|"
    r"btrfs_\w+|nvme_\w+|blk_\w+|io_schedule|folio_wait\w*|wait_on_page\w*|vfs_fsync\w*|"
    r"writeback\w*)\b"
    r"|\[(?:nfs\w*|sunrpc|lustre|lov|osc|ceph|fuse|xfs|ext4|nvme\w*|mmfslinux)\]"
    r"|not responding, (?:still trying|timed out)|LustreError|I/O error"
)
_DRIVER: Final = re.compile(
    r"\[nvidia\w*\]|\b(?:_?nv\d{3,8}rm|nvidia_\w+|os_acquire_\w+|uvm_\w+|rm_ioctl|nvkms_\w+|"
    r"_nv0\d+rm)\b|NVRM:"
)
_SERVER: Final = re.compile(r"(?:nfs: )?server (?P<server>[\w.:-]{1,120}) not responding")
_ANSWERS: Final = re.compile(r"server \S{1,120} OK\b|Connection restored to ")
_LINES: Final = 8


@dataclass(slots=True)
class KernelReport:
    """What one node's kernel text reports.

    `server`: the file server that it names; `pids`: blocked tasks.
    """

    section: KernelSection
    storage: bool = False
    driver: bool = False
    hung: bool = False
    answered: bool = False  # the file server answers again
    pids: frozenset[int] = frozenset()
    server: str | None = None
    lines: list[EvidenceLine] = field(default_factory=list)

    def evidence(self) -> list[EvidenceLine]:
        """Return the first lines that matter."""
        return self.lines[:_LINES]

    def hardware(self, context: Context) -> list[Finding]:
        """Analyze Xids and similar reports in the kernel text as a kernel log.

        Blocked tasks alone are analyzed with the stacks.
        """
        if not any(
            "NVRM: Xid" in text
            or "Machine check" in text
            or "fallen off" in text
            or "mlx5_core" in text
            for _, text in self.section.lines
        ):
            return []
        source = KernelLines([(number, None, text) for number, text in self.section.lines])
        context = replace(context, node=self.section.node or context.node)
        found = analyzer_of("kmsg")([source], context).findings  # type: ignore[list-item]
        return [
            source.moved(candidate)
            for candidate in found
            if candidate.severity >= 2
            and candidate.culprit in ("gpu", "node", "link", "nic")
            and not candidate.fault.startswith(("storage", "job"))
        ]


def _read_kernel(section: KernelSection) -> KernelReport:
    """Return what a kernel section reports."""
    report = KernelReport(section)
    pids = set()
    for number, text in section.lines:
        hit = False
        if match := _HUNG.search(text):
            report.hung = hit = True
            pids.add(int(match["pid"]))
        if _STORAGE.search(text):
            report.storage = hit = True
        if _DRIVER.search(text):
            report.driver = hit = True
        if match := _SERVER.search(text):
            report.server = match["server"]
            report.answered = False
        elif _ANSWERS.search(text):
            report.answered = True
        if hit:
            report.lines.append(EvidenceLine(line=number, text=text.strip()))
    report.pids = frozenset(pids)
    return report


@dataclass(frozen=True, slots=True)
class RankState:
    """One rank's process, and what it does."""

    process: ProcessStack
    activity: Activity
    frame: Frame | None
    node: str | None
    rank: int | None
    file: str | None

    @property
    def blocked(self) -> bool:
        """Whether the kernel has it in an uninterruptible wait."""
        return self.process.state == "D"

    def evidence(self) -> EvidenceLine:
        """Return the process in one line."""
        main = self.process.main
        inner = (
            f"{main.frames[0].function} ({main.frames[0].file})"
            if main and main.frames
            else "no frames"
        )
        state = f" state {self.process.state}" if self.process.state else ""
        return EvidenceLine(
            line=self.process.line,
            text=f"{self.node or '?'} rank {self.rank}{state}: {self.activity}, in {inner}",
            file=self.file,
        )


def _rank_state(process: ProcessStack, context: Context, file: str | None) -> RankState:
    what, frame = thread_activity(process.main or Thread("", frozenset()))
    node = process.node or context.rank_subject(process.rank).node or context.node
    return RankState(process, what, frame, node, process.rank, file)


def _subject(some: list[RankState], context: Context, *, gpu: bool = False) -> Subject:
    """Return job, node and rank.

    Several ranks of one node are named by the node and the first of them.
    """
    first = some[0]
    one_node = len({state.node for state in some}) == 1
    one_gpu = gpu or len(some) == 1
    return Subject(
        job=context.job_name,
        node=first.node if one_node else None,
        rank=first.rank if one_node else None,
        gpu=context.rank_subject(first.rank).gpu if one_gpu else None,
    )


def _is_in_storage(state: RankState, kernel: dict[str, KernelReport]) -> bool:
    """Return whether an uninterruptible wait is one for storage.

    The kernel reports it; or the stack reads or writes, and no driver is in it.
    """
    report = kernel.get(state.node or "")
    if report is not None and (report.storage or report.driver):
        return report.storage and not report.driver
    return state.activity in ("data", "unknown", "lock")


def _is_in_driver(state: RankState, kernel: dict[str, KernelReport]) -> bool:
    """Return whether a rank is stuck in the GPU driver.

    It is uninterruptible there, or the kernel reports its task.
    """
    report = kernel.get(state.node or "")
    stuck = (
        report is not None and report.driver and (state.process.pid in report.pids or state.blocked)
    )
    return (state.activity == "gpu" and state.blocked) or stuck


def _awaited(ranks: list[RankState]) -> list[RankState]:
    """Return the ranks that the others wait for, as a launcher or a witness would name them."""
    nodes: dict[str | None, dict[int, RankState]] = defaultdict(dict)
    for at, state in enumerate(ranks):
        nodes[state.node][at] = state
    stall = Stall(0.0)
    for states in nodes.values():
        stopped = tuple(at for at, state in states.items() if state.process.state == "T")
        places = tuple(_location(at, state) for at, state in states.items())
        stall.add(StacksPayload(places=places, uses={"stopped": stopped}), states, 0.0)
    awaited = stall.awaited_ranks(len(ranks))
    return [ranks[at] for at in awaited] if len(awaited) < len(ranks) else []


def _location(at: int, state: RankState) -> StackLocation:
    frames = state.process.main.frames if state.process.main else []
    what = "gc" if state.activity == "gc" else activity_of(frames)
    return StackLocation(ranks=(at,), activity=what, frames=tuple(map(str, frames[:6])))


#: What the odd rank does -> (fault, culprit, response, repair, meaning).
_MEANING: Final[dict[Activity, tuple[str, Culprit, Response, Repair, str]]] = {
    "data": ("job.dataloader_stall", "data", "restart", "fix_data", "waiting for its data loader"),
    "gpu": (
        "gpu.driver_hang",
        "gpu",
        "restart",
        "investigate",
        "waiting for its GPU, whose work does not end",
    ),
    "compile": ("job.hang", "app", "restart", "fix_app", "compiling"),
    "eval": ("job.hang", "app", "restart", "fix_app", "in evaluation, where the others are not"),
    "gc": ("job.hang", "app", "restart", "fix_app", "collecting garbage"),
    "debugger": ("job.hang", "app", "page", "fix_app", "stopped in a debugger"),
    "sleep": ("job.hang", "app", "restart", "fix_app", "sleeping"),
    "lock": ("job.hang", "app", "restart", "fix_app", "waiting for a lock inside its own process"),
    "network": ("job.hang", "app", "restart", "fix_app", "waiting for a service over the network"),
    "exit": ("job.rank_exit", "app", "restart", "fix_app", "ending"),
    "compute": ("job.hang", "node", "restart", "investigate", "still computing"),
    "storage": ("storage.hang", "storage", "restart", "fix_storage", "waiting for storage"),
    "collective": (
        "job.desync",
        "app",
        "page",
        "fix_app",
        "waiting in another collective than the others",
    ),
    "unknown": (
        "job.hang",
        "node",
        "restart",
        "investigate",
        "doing something else than the others",
    ),
}


def _blame_outliers(
    outliers: list[RankState],
    ranks: list[RankState],
    kernel: dict[str, KernelReport],
    context: Context,
) -> Finding:
    first = outliers[0]
    if holder := gil_holder(first.process):
        return _locked_out(outliers, holder, context)
    if first.process.state in ("T", "Z"):
        what = (
            "is stopped (a debugger or SIGSTOP)"
            if first.process.state == "T"
            else "is dead and not yet reaped"
        )
        return finding(
            "job.hang" if first.process.state == "T" else "job.rank_exit",
            _subject(outliers, context),
            f"Rank {first.rank} {what}; the others wait for it.",
            evidence=[state.evidence() for state in outliers],
            culprit="app",
            response="restart",
        )
    fault, culprit, response, repair, meaning = _MEANING[first.activity]
    nodes = {state.node for state in outliers}
    if first.activity == "unknown" and _runs_python(first.process):
        culprit, repair = "app", "fix_app"
        meaning = "running its own Python code"
    if first.activity == "data" and len(outliers) > 1 and len(nodes) > 1:
        culprit = "storage"
    who = (
        f"Rank {first.rank}"
        if len(outliers) == 1
        else f"{len(outliers)} ranks on {len(nodes)} node{'s' * (len(nodes) != 1)}"
    )
    where = f" in {first.frame.function} ({first.frame.file})" if first.frame else ""
    report = kernel.get(first.node or "")
    return finding(
        fault,
        _subject(outliers, context),
        f"{who}: {meaning}{where}, while the other {len(ranks) - len(outliers)} wait:"
        " the odd one out.",
        evidence=[state.evidence() for state in outliers[:10]]
        + (report.evidence() if report else []),
        culprit=culprit,
        response=response,
        repair=repair,
    )


def _locked_out(outliers: list[RankState], holder: Thread, context: Context) -> Finding:
    frame = holder.frames[0] if holder.frames else None
    return finding(
        "job.hang",
        _subject(outliers, context),
        f"Rank {outliers[0].rank}: thread {holder.name!r} holds the "
        f"GIL{f' in {frame.function} ({frame.file})' if frame else ''}, so its main thread cannot "
        "join the collective; the others wait.",
        evidence=[state.evidence() for state in outliers],
        culprit="app",
        response="restart",
        repair="fix_app",
    )


def _runs_python(process: ProcessStack) -> bool:
    """Return whether the process works in Python code, and is not stuck below it."""
    main = process.main
    return (
        main is not None
        and bool(main.frames)
        and main.frames[0].file.endswith(".py")
        and (process.state == "R" or "active" in main.flags)
    )


def analyze_stacks(
    dump: StackDump, context: Context, files: dict[int, str | None]
) -> list[Finding]:
    """Return one finding, or none where all is ordinary."""
    ranks = [_rank_state(stack, context, files.get(id(stack))) for stack in dump.processes]
    kernel = {section.node or "": _read_kernel(section) for section in dump.kernels}
    if hardware := [found for report in kernel.values() for found in report.hardware(context)]:
        return [max(hardware, key=lambda found: found.severity)]
    early = context.within_phase
    storage = [
        state
        for state in ranks
        if state.activity == "storage" or (state.blocked and _is_in_storage(state, kernel))
    ]
    if early:
        return _early(ranks, kernel, context)
    if any(report.answered for report in kernel.values()) and not any(
        state.blocked for state in ranks
    ):
        storage = []  # the server answers again, and no rank is blocked any more
    gpu = [state for state in ranks if _is_in_driver(state, kernel)]
    if gpu and (
        len(gpu) <= max(1, len(ranks) * OUTLIER_PART) or len({state.node for state in gpu}) == 1
    ):
        return [_driver(gpu, kernel, context)]
    waiting = [state for state in ranks if state.activity == "collective"]
    others = [state for state in ranks if state.activity != "collective"]
    if storage and (len(others) == len(storage) or any(state.blocked for state in storage)):
        return [_storage(storage, ranks, kernel, context)]
    if not ranks:
        return _kernel_only(kernel, context)
    if len(ranks) == 1:
        return _analyze_single_stack(ranks[0], kernel, context)
    if outliers := _awaited(ranks):
        return [_blame_outliers(outliers, ranks, kernel, context)]
    return _together(ranks, waiting, kernel, context)


def _early(
    ranks: list[RankState], kernel: dict[str, KernelReport], context: Context
) -> list[Finding]:
    """Analyze a phase within its limit.

    Nothing hangs; tasks that the kernel reports as blocked are worth a note.
    """
    blocked = [state for state in ranks if state.blocked]
    if not blocked or not any(report.hung for report in kernel.values()):
        return []
    return [
        finding(
            "storage.hang",
            _subject(blocked, context),
            f"Tasks are blocked in the kernel, but the phase {context.phase} "
            f"({context.phase_elapsed_s:.0f} s) is within its limit of {context.phase_limit:.0f} "
            "s.",
            evidence=[state.evidence() for state in blocked],
            response="watch",
        )
    ]


def _driver(gpu: list[RankState], kernel: dict[str, KernelReport], context: Context) -> Finding:
    first = gpu[0]
    report = kernel.get(first.node or "")
    several = len(gpu) > 1
    who = f"{len(gpu)} ranks of {first.node} are" if several else f"Rank {first.rank} is"
    return finding(
        "gpu.driver_hang",
        _subject(gpu, context, gpu=not several),
        f"{who} stuck inside the GPU driver (state {first.process.state or '?'}); the others wait.",
        evidence=[state.evidence() for state in gpu] + (report.evidence() if report else []),
        culprit="node" if several else "gpu",
        layers=("application", "hardware") if report else ("application",),
        next_steps=(
            "Read the kernel log around that task.",
            "A process in state D cannot be killed: the node needs a reboot.",
        ),
    )


def _storage(
    storage: list[RankState],
    ranks: list[RankState],
    kernel: dict[str, KernelReport],
    context: Context,
) -> Finding:
    """Blame one node's own client, or the storage that several nodes share."""
    blocked = [state for state in storage if state.blocked] or storage
    nodes = {state.node for state in blocked} | {
        node for node, report in kernel.items() if report.storage and node
    }
    lines = [state.evidence() for state in blocked[:10]] + [
        line for report in kernel.values() for line in report.evidence()
    ]
    server = next((report.server for report in kernel.values() if report.server), None)
    nodes_in_dump = len({state.node for state in ranks})
    fatal = any(state.blocked for state in blocked)
    if len(nodes) == 1 and nodes_in_dump > 1:
        return finding(
            "storage.hang",
            _subject(blocked, context) | Subject(server=server),
            f"Only {next(iter(nodes))} is stuck in storage (rank "
            f"{blocked[0].rank}{', state D' if fatal else ''}), no other node reports it: its own "
            "storage client, not the file server. The others wait for it in a collective.",
            evidence=lines,
            culprit="node",
            response="restart",
            repair="reboot_node" if fatal else "investigate",
            layers=("application", "hardware") if kernel else ("application",),
            next_steps=(
                "State D cannot be killed: fence the node and reboot it.",
                "Check that other nodes reach the same mount.",
            ),
        )
    return finding(
        "storage.hang",
        Subject(
            job=context.job_name,
            server=server,
            node=next(iter(nodes)) if len(nodes) == 1 else None,
        ),
        f"{len(blocked)} ranks on {len(nodes)} node{'s' * (len(nodes) != 1)} wait in storage "
        "operations: what they share is the file system, not a node.",
        evidence=lines,
        culprit="storage",
        response="page",
        layers=("application", "hardware") if kernel else ("application",),
        next_steps=(
            "Look at the file server and its network first; draining nodes changes nothing.",
        ),
    )


def _analyze_single_stack(
    state: RankState, kernel: dict[str, KernelReport], context: Context
) -> list[Finding]:
    """Analyze a single stack: it shows what this process does, not whether that is wrong."""
    report = kernel.get(state.node or "")
    if state.blocked and (report is None or report.hung):
        fault = (
            "gpu.driver_hang"
            if state.activity == "gpu" or (report and report.driver)
            else "storage.hang"
        )
        return [
            finding(
                fault,
                _subject([state], context),
                "The process is in an uninterruptible wait (state D).",
                evidence=[state.evidence(), *(report.evidence() if report else [])],
                culprit="node" if fault == "storage.hang" else "gpu",
                response="restart" if report else "page",
            )
        ]
    return [
        finding(
            "job.hang",
            _subject([state], context),
            f"One stack only: this process is in {state.activity}. Without the other ranks' stacks "
            "it cannot be compared.",
            evidence=[state.evidence()],
            response="watch",
        )
    ]


def _kernel_only(kernel: dict[str, KernelReport], context: Context) -> list[Finding]:
    hung = {node: report for node, report in kernel.items() if report.hung}
    if not hung:
        return []
    node, report = next(iter(hung.items()))
    fault = "gpu.driver_hang" if report.driver else "storage.hang"
    return [
        finding(
            fault,
            Subject(node=node or None, job=context.job_name),
            "The kernel reports tasks that are blocked.",
            evidence=report.evidence(),
            culprit="gpu" if report.driver else "node",
        )
    ]


def _together(
    ranks: list[RankState],
    waiting: list[RankState],
    kernel: dict[str, KernelReport],
    context: Context,
) -> list[Finding]:
    """Analyze ranks of which none is odd: all wait, or all do the same."""
    lines = [state.evidence() for state in ranks[:10]]
    dumped_ranks = {state.rank for state in ranks if state.rank is not None}
    missing = sorted(set(context.ranks) - dumped_ranks)
    if (
        missing
        and len(waiting) > len(ranks) * 0.6
        and len(missing) <= max(1, len(context.ranks) * OUTLIER_PART)
    ):
        return [_missing(missing, lines, context)]
    if len(waiting) == len(ranks):
        return [
            finding(
                "job.hang",
                context.job_subject,
                "All ranks wait in the same collective and none is missing: transport or a GPU, "
                "not a rank's program.",
                evidence=lines,
                response="restart",
                next_steps=("Get flight records and look for NCCL WARN lines and port counters.",),
            )
        ]
    common, count = Counter(state.activity for state in ranks).most_common(1)[0]
    late = _late(context)
    if common in ("data", "storage") and count > len(ranks) * 0.5:
        some = [state for state in ranks if state.activity == common]
        if len({state.node for state in some}) > 1 or common == "storage":
            return [_storage(some, ranks, kernel, context)]
    known = common in ("eval", "compile", "gc", "debugger")
    return [
        finding(
            "job.hang",
            context.job_subject,
            f"{count} of {len(ranks)} ranks are in {common}{late}.",
            evidence=lines,
            culprit="app" if known else "none",
            response="page" if late else "watch",
            repair="fix_app" if known else "investigate",
        )
    ]


def _late(context: Context) -> str:
    limit = context.phase_limit
    if limit is None or context.phase_elapsed_s is None:
        return ""
    return f" for {context.phase_elapsed_s:.0f} s, over the limit of {limit:.0f} s"


def _missing(missing: list[int], lines: list[EvidenceLine], context: Context) -> Finding:
    nodes = context.nodes_of(missing)
    subject = context.ranks_subject(missing)
    whole = len(nodes) == 1 and set(missing) == set(context.ranks_on(next(iter(nodes))))
    return finding(
        "node.lost" if whole and len(missing) > 1 else "job.rank_exit",
        subject,
        f"{'Rank' if len(missing) == 1 else 'Ranks'} {', '.join(map(str, missing[:8]))} gave no "
        "stack while all others wait: dead, or unreachable.",
        evidence=lines,
        culprit="node",
        response="restart",
        repair="investigate",
    )
