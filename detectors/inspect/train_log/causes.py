"""Find the record that names the cause of a failure, and make the finding about it."""

import re
from collections.abc import Sequence
from dataclasses import replace
from enum import IntEnum
from math import inf
from signal import Signals, strsignal
from typing import Final

import msgspec

from detectors.core.rules.jobs.exits import VICTIM_CODES
from detectors.inspect.context import Context
from detectors.inspect.findings import (
    EvidenceLine,
    Finding,
    finding,
    list_ranks,
    message_finding,
    undecided,
)
from detectors.inspect.input.unknown_lines import failures_before
from detectors.inspect.train_log.frame_advice import (
    advice_in_message,
    advice_on_import,
    advice_on_packages,
)
from detectors.inspect.train_log.records import (
    EXITS,
    FRAMES,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
)
from outrider.catalogue.message_book import MESSAGES, KnownMessage
from outrider.parsers.text.prefixes import Stamp, seconds_between
from outrider.parsers.training.tracebacks import TracebackFrame
from outrider.signals import Subject

#: Exit codes of consequences: stopped by the launcher, or aborted by a watchdog.
SECONDARY_EXITS: Final = VICTIM_CODES | {0}
#: Segmentation fault, bus error, illegal instruction, floating point exception.
CRASHES: Final = frozenset({-11, -7, -4, -8, 139, 135, 132, 136})


class CauseStrength(IntEnum):
    """How strongly a record of a log points to the cause of a failure."""

    #: It can follow from a failure elsewhere.
    CONSEQUENCE = 0
    #: A rank ended by itself, but the record does not give the reason.
    OWN_EXIT = 1
    NAMES_CAUSE = 2


_FAILED_STARTS: Final = ("start_failed", "config_network", "config_version", "port_in_use")
#: Kinds of records that name a cause without an entry.
_CAUSES: Final = frozenset({"pod_pressure", "node_failure", *_FAILED_STARTS})
#: Signals, and the entries for a rank that one of them has ended.
_SIGNAL_OUTCOMES: Final = {
    Signals.SIGKILL: "rank_killed",
    Signals.SIGBUS: "rank_bus_error",
    Signals.SIGILL: "rank_illegal_instruction",
    Signals.SIGFPE: "rank_divided_by_zero",
    Signals.SIGSEGV: "rank_crashed",
    Signals.SIGABRT: "rank_aborted",
}
#: Exit codes, as Python and as shells give them. 128 + N may also be a program's own code.
_EXIT_SIGNALS: Final = {-number.value: number for number in Signals} | {
    128 + number.value: number for number in _SIGNAL_OUTCOMES
}
#: How launchers name a signal: by its constant, or as strsignal(3) does.
_SIGNAL_WORDS: Final = {
    word: -number.value for number in Signals for word in (number.name, strsignal(number)) if word
} | {"Out Of Memory": -9}
#: Lines between an exception and the one that it passes on.
_WRAPPED_LINES_MAX: Final = 400
_WITHOUT_REASON: Final = ("loader_exited", "checkpoint_failed")
_REASONS: Final = (
    "slurm_oom",
    "pod_oom",
    "host_oom",
    "loader_killed",
    "bus_error",
    "cuda_oom",
    "storage_error",
    "node_failure",
)


#: Lines that show a fault.
Evidence = Sequence[EvidenceLine]


def cause_strength(event: LogRecord) -> CauseStrength:
    """Return how strongly a record names a cause."""
    if event.cause or event.kind in _CAUSES or event.details.kind in ("node_failure", "oom"):
        return CauseStrength.NAMES_CAUSE
    is_own_exit = event.kind in (*EXITS, "pod_exit") and exit_code(event) not in SECONDARY_EXITS
    if is_own_exit or event.kind in ("peer_lost", "killed"):
        return CauseStrength.OWN_EXIT
    return CauseStrength.CONSEQUENCE


def exit_code(event: LogRecord) -> int | None:
    """Return the exit code, or minus the signal, of a line about an exit."""
    reason = event.details.reason or ""
    if event.details.exitcode is not None:
        return event.details.exitcode
    return next((code for word, code in _SIGNAL_WORDS.items() if reason.startswith(word)), None)


def has_crashed(event: LogRecord) -> bool:
    """Return whether a process crashed by itself.

    No launcher and no watchdog sends these signals.
    """
    return exit_code(event) in CRASHES


def first_cause(causes: list[LogRecord]) -> LogRecord:
    """Return the earliest of the strongest causes.

    Of exits, one that names a signal comes before a plain 1, and torchrun's `Root Cause` before
    the other failures that it lists above that.
    """
    best = max(cause_strength(event) for event in causes)
    strongest = [event for event in causes if cause_strength(event) == best]
    # No other failure makes a GPU report an uncorrectable error.
    broken = [
        event
        for event in strongest
        if "uncorrectable" in (event.details.error or "")
        or (event.cause is not None and event.cause.is_never_a_consequence)
    ]
    # That a worker died, or a write failed, is printed before the reason.
    reasons = [event for event in strongest if _is_reason_for(event, strongest[0])]
    strongest = broken or reasons or strongest
    if best == 1:
        strongest = [event for event in strongest if exit_code(event) != 1] or strongest
        if any(event.root_at is not None for event in strongest):
            strongest = [event for event in strongest if not event.is_later_failure]
        if all(event.root_at is not None for event in strongest):
            return min(strongest, key=lambda event: (event.root_at, event.order))
    if all(event.stamp is not None for event in strongest):
        return min(strongest, key=lambda event: (event.stamp or 0.0, event.order))
    return min(strongest, key=lambda event: event.order)


def _is_reason_for(event: LogRecord, first: LogRecord) -> bool:
    """Return whether a later record gives the reason for the first one."""
    if event.kind not in _REASONS:
        return False
    if first.kind in _WITHOUT_REASON or "unknown error" in (first.details.error or ""):
        return True
    if first.kind != "exception" or (first.cause and first.cause.fault.startswith("gpu.")):
        return False
    # PyTorch wraps the errors of workers, replicas and scripts, and prints them below its own.
    is_below = event.file == first.file and 0 < event.line - first.line <= _NEARBY_LINES
    is_wrapped = is_below and first.details.type == "RuntimeError"
    is_wrapped = is_wrapped or (first.details.message or "").startswith("Caught ")
    return event.kind == "slurm_oom" or (is_wrapped and event.record.rank == first.record.rank)


def subject_of(event: LogRecord, episode: ErrorEpisode, context: Context) -> Subject:
    """Return job, rank, node and GPU of a record.

    They come from its line, the context and other lines of the same process.
    """
    record = event.record
    rank = record.rank
    node = record.node or context.node
    gpu = record.gpu
    if rank is None and record.pid is not None:
        twins = (other.record for other in episode.records if other.record.pid == record.pid)
        rank = next((twin.rank for twin in twins if twin.rank is not None), None)
    device = gpu if record.local_rank is None else record.local_rank
    if rank is None and node is not None and device is not None:
        rank = context.rank_at(node, device)
    if rank is None and len(tasks := event.details.tasks) == 1:
        rank = tasks[0] if not context.ranks or tasks[0] in context.ranks else None
    known = context.rank_subject(rank)
    # A pod's name is not a node's.
    is_node = record.node in context.nodes or known.node is None
    return Subject(node=node, gpu=gpu) | known | Subject(node=record.node if is_node else None)


#: Lines between two records of one traceback or report.
_NEARBY_LINES: Final = 25


#: A cause may be printed so much later than the complaints about it.
LATE_SECONDS: Final = 120.0
#: .. if it is one that the end of a job can make too (an exception, a loader): clocks differ by so
#: much.
SLACK_SECONDS: Final = 2.0
#: Kinds that no order to stop causes.
HARD: Final = frozenset(
    {
        "cuda_oom",
        "host_oom",
        "slurm_oom",
        "pod_oom",
        "pod_pressure",
        "cuda_error",
        "device_assert",
        "nan_local",
        "bus_error",
        "node_failure",
    }
)


def is_before(event: LogRecord, other: LogRecord, slack: float = 0.0) -> bool:
    """Return whether a record came more than `slack` seconds before another.

    Their stamps decide if both have one, else their order.
    """
    if event.stamp is not None and other.stamp is not None and event.stamp != other.stamp:
        return event.stamp < other.stamp - slack
    return event.order < other.order


def is_root(
    event: LogRecord, waits: list[LogRecord], episode: ErrorEpisode, context: Context
) -> bool:
    """Return whether the time-outs follow from a cause.

    A watchdog reports minutes after a rank has died, and the lines of two ranks have no reliable
    order in a file. So a cause is compared with the waits of its own rank, and with those of
    others only where both have a stamp.

    Args:
        event: a record that names a cause by itself.
        waits: the time-outs of collectives, in order.
    """
    if waits and "DDP expects same model" in event.record.text:
        return False  # it compares what a collective that timed out has left
    if not waits or is_before(event, waits[0]):
        return True
    rank = subject_of(event, episode, context).rank
    if rank is None:
        return False
    own = [wait for wait in waits if wait.record.rank == rank]
    if own:
        # A rank that waited itself: what it met later follows from the end of the wait.
        return is_before(event, own[0])
    if event.stamp is None or waits[0].stamp is None:
        return True
    unprovoked = event.kind in HARD or event.kind == "segfault" or has_crashed(event)
    return event.stamp - waits[0].stamp <= (LATE_SECONDS if unprovoked else SLACK_SECONDS)


#: Other ranks notice a death when a time-out ends, and sites set time-outs of up to two hours.
_FOLLOWS_SECONDS_MAX: Final = 2.5 * 3600
_QUOTED_CHARS_MAX: Final = 200
#: Libraries state the condition or the choices at the end of a long message.
_EXCEPTION_CHARS_MAX: Final = 400
_ERRORS_OF_SAVES: Final = ("RuntimeError", "OSError", "PermissionError", "CheckpointException")


def independent_error(event: LogRecord) -> str | None:
    """Return the kind of an error that no other rank's failure brings about, or None."""
    if event.kind == "cuda_oom":
        return "memory"
    if "uncorrectable ecc" in (event.details.error or "").lower():
        return "ecc"
    errno = event.details.errno or ""
    return (
        "space"
        if cause_strength(event) == CauseStrength.NAMES_CAUSE
        and ("space left" in errno or "quota" in errno)
        else None
    )


def _on_other_ranks(
    event: LogRecord, rank: int | None, episode: ErrorEpisode
) -> dict[int, LogRecord]:
    """Return the first record of each other rank that has the same error."""
    if rank is None or cause_strength(event) != CauseStrength.NAMES_CAUSE:
        return {}
    error = independent_error(event) or (event.cause, event.details)
    same: dict[int, LogRecord] = {}
    for other in episode.of(event.kind):
        is_same = (independent_error(other) or (other.cause, other.details)) == error
        if is_same and other.record.rank is not None and other.record.rank != rank:
            same.setdefault(other.record.rank, other)
    return same


def cause_finding(
    event: LogRecord, episode: ErrorEpisode, log: TrainingLog, context: Context
) -> Finding:
    """Return the finding about the record that is the cause."""
    event = _outweighing_error(event, episode) or event
    chain = exception_chain(event, episode)
    if event.cause is not None:
        event = min(chain, key=lambda raised: _vagueness(raised, chain))
    subject = subject_of(event, episode, context)
    same = _on_other_ranks(event, subject.rank, episode)
    shown = {id(other) for other in (*chain, *same.values())}
    others = [
        other
        for other in episode.records
        if id(other) not in shown and other.kind != "chained_frame"
    ]
    follow = [other for other in others if _can_follow(event, other)]
    evidence = [other.evidence() for other in [event, *same.values(), *follow][:7]]
    evidence += [other.evidence() for other in chain if other is not event]
    count = "1 other line follows" if len(follow) == 1 else f"{len(follow)} other lines follow"
    cascade = f" {count} from it." if follow else ""
    if apart := [other for other in others if not _can_follow(event, other)]:
        last = max(apart, key=lambda other: (other.names_hardware, other.order))
        evidence.append(last.evidence())
        cascade += f" The error in {last.evidence().location} may have another cause: "
        cascade += f"{quoted_message(last)}." + (f" {last.cause.headline}." if last.cause else "")
    if same:
        cascade = f" The same error is on {list_ranks(sorted(same))}.{cascade}"
    if event.cause is not None:
        entry = _within(event.cause, chain[0].cause)
        if entry.is_general:
            frames = innermost_frames(event, chain)
            advice = _advice(entry, event.details.message or "", frames)
            entry = msgspec.structs.replace(entry, advice=advice)
        return _by_entry(event, entry, subject, evidence, cascade, episode, log, context)
    match event.kind:
        case "pod_pressure":
            return outcome_finding(_eviction(event), subject, evidence, context, cascade)
        case "killed":
            is_of_ray = "worker" in event.record.text and "died" in event.record.text
            name = "ray_worker_died" if is_of_ray else "rank_killed"
            return outcome_finding(name, subject, evidence, context, cascade)
        case "node_failure" | "cancelled":
            return _lost_node(event, evidence, cascade, episode, log, context)
        case kind if kind in _FAILED_STARTS:
            return start_finding(event, subject, evidence, context)
        case "peer_lost":
            return outcome_finding("process_not_heard", subject, evidence, context, cascade)
        case _:
            if signal := _EXIT_SIGNALS.get(exit_code(event) or 0):
                return signal_finding(signal, subject, evidence, context, cascade)
            error = next(failures_before(log.source_of(event), event.line, log.messages), None)
            return _plain_exit(event, subject, evidence, error)


def _outweighing_error(first: LogRecord, episode: ErrorEpisode) -> LogRecord | None:
    """Return a later error of a disk or of the rank's own GPU, which no exception causes."""
    if first.kind != "exception" or first.cause is None or first.cause.is_general:
        return None
    of_disks = [
        event for event in episode.records if event.cause and "storage." in event.cause.fault
    ]
    for event in exception_chain(first, episode) + of_disks:
        if event.cause and event.cause.outweighs(first.cause, event.record.text):
            return event
    return None


def _can_follow(cause: LogRecord, other: LogRecord) -> bool:
    """Return whether a record can follow from a cause, by their entries and their stamps."""
    is_same_process = other.file == cause.file and cause.record.rank in (None, other.record.rank)
    if is_same_process and cause.is_program_error and cause.kind == "exception":
        is_own = other.is_program_error or other.names_hardware
        if is_own and other.cause != cause.cause:
            return False
    if cause.stamp is None or other.stamp is None:
        return True
    first = Stamp(cause.stamp, cause.record.yearless)
    seconds = seconds_between(first, Stamp(other.stamp, other.record.yearless))
    return abs(seconds or 0.0) <= _FOLLOWS_SECONDS_MAX


def _advice(entry: KnownMessage, message: str, frames: Sequence[TracebackFrame]) -> tuple[str, ...]:
    """Return the advice of a general entry with what the exception and its frames add to it."""
    known = MESSAGES.named("module_missing")
    if known and entry.advice == known.advice and (install := advice_on_import(message)):
        return (install, *entry.advice[1:])  # a site's own advice is left as it is
    if not entry.is_catch_all and entry.name != "value_is_none":
        return entry.advice
    of_packages = advice_on_packages(frames) if entry.fault == "job.app_error" else ()
    return (*advice_in_message(message), *entry.advice, *of_packages)


def outcome_finding(
    name: str, subject: Subject, evidence: Evidence, context: Context, more: str = ""
) -> Finding:
    """Return the finding of an entry that a rule has chosen, with `more` explanation."""
    return message_finding(context.messages.outcome(name), subject, evidence, more)


def signal_finding(
    signal: Signals, subject: Subject, evidence: Evidence, context: Context, more: str
) -> Finding:
    """Return the finding about a process that a signal has ended, whoever reports that."""
    if name := _SIGNAL_OUTCOMES.get(signal):
        return outcome_finding(name, subject, evidence, context, more)
    headline = f"A process was ended by {signal.name}"
    step = "Find what sent that signal: a library, a limit (ulimit -a) or the scheduler."
    ended = undecided("job.rank_exit", subject, f"{headline}.{more}", evidence, step)
    return replace(ended, headline=headline, is_vague=True)


def _within(entry: KnownMessage, outer: KnownMessage | None) -> KnownMessage:
    """Give a general error of the program the culprit of its wrapper, such as a loader's data."""
    is_open = entry.is_general and entry.fault == "job.app_error" and entry.culprit is None
    if outer is None or not (outer.is_wrapper and is_open):
        return entry
    return msgspec.structs.replace(entry, culprit=outer.culprit, repair=outer.repair)


def _vagueness(event: LogRecord, chain: list[LogRecord]) -> float:
    """Return how vague a record is. Only an unknown exception is vaguer than a wrapper."""
    if event.cause is None:
        return inf
    is_bare = event.kind == "exception" and event.cause.is_general and not event.details.message
    if is_bare and event is not chain[-1] and not event.cause.is_wrapper:
        return 3  # such as StopIteration or queue.Empty: its handler raises the reason
    return 1.25 if event.cause.is_wrapper else event.cause.vagueness + event.cause.is_catch_all / 2


def innermost_frames(event: LogRecord, chain: list[LogRecord]) -> Sequence[TracebackFrame]:
    """Return the frames of an exception, or of the one that it passes on."""
    is_wrapper = event.cause is not None and event.cause.is_wrapper
    return chain[1].frames if is_wrapper and event is chain[0] and len(chain) > 1 else event.frames


def _announces(event: LogRecord) -> bool:
    """Return whether an exception passes on another one, as an unknown one does after a colon."""
    if event.cause is None:
        return False
    is_unknown = event.cause.name == "exception_not_known"
    return event.cause.is_wrapper or (is_unknown and event.record.text.rstrip().endswith(":"))


def exception_chain(first: LogRecord, episode: ErrorEpisode) -> list[LogRecord]:
    """Return an exception, those that were raised while handling it, and those that it wraps."""
    chain = [first]
    is_announced = _announces(first)
    for event in episode.records:
        is_own = (event.file, event.record.rank) == (first.file, first.record.rank)
        if not is_own or event.line <= first.line:
            continue
        if event.kind == "chained_frame":
            if event.line - chain[-1].line > _NEARBY_LINES:
                break
            is_announced = True
        elif event.kind not in FRAMES:
            if not is_announced or event.line - chain[-1].line > _WRAPPED_LINES_MAX:
                break
            if _announces(chain[-1]) and event.cause is None:
                break
            chain.append(event)
            is_announced = _announces(event)
    return chain


def quoted_message(event: LogRecord) -> str:
    """Return a line's message, without its prefixes, as a quotation."""
    details = event.details
    message = details.error or details.message or event.record.text.strip()
    if event.kind == "exception":
        message = ": ".join(filter(None, (details.type, details.message)))
    elif "NCCL WARN " in event.record.text:
        message = event.record.text.partition("NCCL WARN ")[2]
    if message.find("Reason: ") > _QUOTED_CHARS_MAX // 2:
        message = message[message.index("Reason: ") :]
    is_unknown = event.cause is not None and event.cause.is_catch_all
    limit = _EXCEPTION_CHARS_MAX if is_unknown else _QUOTED_CHARS_MAX
    return f'"{message[:limit].strip()}"'


def entry_finding(
    event: LogRecord, entry: KnownMessage, subject: Subject, evidence: Evidence, cascade: str = ""
) -> Finding:
    """Return the finding of a line's entry; a general one quotes the line."""
    quoted = f" Its own words: {quoted_message(event)}." if entry.is_general else ""
    subject |= Subject(nic=event.details.nic, pci=event.details.pci)
    return message_finding(entry, subject, evidence, quoted + cascade)


def _by_entry(
    event: LogRecord,
    entry: KnownMessage,
    subject: Subject,
    evidence: Evidence,
    cascade: str,
    episode: ErrorEpisode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    """Return the finding of a line's entry, with what the other lines add to it."""
    found = entry_finding(event, entry, subject, evidence, cascade)
    if event.kind == "nan_local":
        return _nan(event, episode, subject, evidence, context)
    if entry.fault == "job.snapshot_failed":
        return _with_culprit_of_save(found, event)
    is_of_save = "Input/output" in (event.details.errno or "") or (
        entry.is_general and event.details.type in _ERRORS_OF_SAVES
    )
    if is_of_save and _is_in_save(event, episode):
        why = f"A checkpoint could not be written: {quoted_message(event)}.{cascade}"
        failed = finding("job.snapshot_failed", subject, why, evidence=evidence)
        if _PROGRAM_WRITE_ERROR.search(event.record.text):
            failed = replace(failed, next_steps=(_CHECK_FOLDER,))
        return _with_culprit_of_save(failed, event)
    if entry.fault == "storage.hang" and event.details.errno and entry.is_restarted:
        return _with_culprit_of_storage(found, event, cascade, episode, log, context)
    return found


def _lost_node(
    event: LogRecord,
    evidence: Evidence,
    cascade: str,
    episode: ErrorEpisode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    # Slurm's notice of the end is printed by a daemon that is alive: the notice about the node
    # names the dead one.
    named = [other for other in episode.of("node_failure") if other.record.node]
    subject = Subject(node=(named[0] if named else event).record.node, job=context.job_name)
    if "daemon" in event.record.text and not log.metrics.has_steps():
        why = "MPI lost its daemon there. Before any step a firewall does that too." + cascade
        step = "Find out why that node or pod ended; if it runs, check the firewall."
        return undecided("node.lost", subject, why, evidence, step)
    why = "The scheduler took the node for dead and ended the job." + cascade
    return finding("node.lost", subject, why, evidence=evidence)


def start_finding(
    event: LogRecord, subject: Subject, evidence: Evidence, context: Context
) -> Finding:
    """Return the finding about processes that could not connect at the start of a job."""
    if event.kind == "port_in_use":
        port = f" It is port {event.details.port}." if event.details.port else ""
        return outcome_finding("port_in_use", subject, evidence, context, port)
    if (entry := event.record.entry) is not None and entry.role == "cause":
        return entry_finding(event, entry, subject, evidence)
    peer = (event.details.peer or "").partition("<")[0]
    why = event.details.why or ("no usable interface" if event.kind == "config_network" else "")
    more = (f" They tried to reach {peer}." if peer else "") + (f" Reason: {why}." if why else "")
    return outcome_finding("processes_not_connected", subject, evidence, context, more)


def _eviction(event: LogRecord) -> str:
    """Return the entry for a pod that the kubelet has evicted."""
    resource = (event.details.resource or "").lower()
    if resource == "own storage":
        return "pod_over_storage_limit"
    is_of_disk = "storage" in resource or "disk" in resource
    return "pod_on_full_disk" if is_of_disk else "pod_without_memory"


def _with_culprit_of_storage(
    found: Finding,
    event: LogRecord,
    cascade: str,
    episode: ErrorEpisode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    """Blame the client of a node on which alone the storage fails."""
    nodes = {
        where
        for other in episode.of("storage_error")
        if (where := subject_of(other, episode, context).node)
    }
    if (
        len(nodes) == 1
        and len(log.nodes | set(context.nodes)) > 1
        and len(episode.of("storage_error")) > 1
    ):
        return finding(
            "storage.hang",
            found.subject,
            f"Only {next(iter(nodes))} fails on storage ({event.details.errno}), other nodes do "
            f"not: its own client.{cascade}",
            evidence=found.evidence,
            culprit="node",
            response="restart",
            repair="reboot_node",
        )
    # A write to a terminal that was closed fails alike, but names no file.
    names_no_file = event.record.text.rstrip().endswith("] Input/output error")
    return replace(found, culprit="none") if names_no_file else found


#: How a write fails that the storage refused or cut short, and one that the program got wrong.
_STORAGE_WRITE_ERROR: Final = re.compile(
    r"Input/output|(?i:i/?o ?error)|write failed|unexpected pos|space|quota|Stale|imed out"
)
_PROGRAM_WRITE_ERROR: Final = re.compile(
    r"Permission|No such file|does not exist|not empty|File exists|a directory"
)
_CHECK_FOLDER: Final = (
    "Check the checkpoint's path: its folder must exist on this node, and allow the job to write."
)


def _with_culprit_of_save(found: Finding, event: LogRecord) -> Finding:
    """Blame the storage for a failed checkpoint only if it refused."""
    if _PROGRAM_WRITE_ERROR.search(event.record.text):
        return replace(found, culprit="app", repair="fix_app")
    return (
        found if _STORAGE_WRITE_ERROR.search(event.record.text) else replace(found, culprit="none")
    )


def _is_in_save(event: LogRecord, episode: ErrorEpisode) -> bool:
    """Return whether an error comes from a save, by its traceback, or from safetensors.

    The callers of an error of storage may appear below it, in the traceback of what it caused.
    """
    below = _NEARBY_LINES if event.kind == "storage_error" else 0
    text = event.record.text
    is_named = "while serializing" in text or (
        event.kind == "storage_error" and "heckpoint" in text
    )
    return is_named or any(
        frame.file == event.file and -below < event.line - frame.line <= _NEARBY_LINES
        for frame in episode.of("saving_frame")
    )


def _nan(
    event: LogRecord,
    episode: ErrorEpisode,
    subject: Subject,
    evidence: Evidence,
    context: Context,
) -> Finding:
    ranks = {other.record.rank for other in episode.of("nan_local")}
    alone = len(ranks) == 1
    return finding(
        "job.loss_nan",
        subject if alone else context.job_subject,
        "A rank's own check found NaN before any communication"
        + (
            ": it began here, by its data, its code or its GPU."
            if alone
            else ", on several ranks at once."
        ),
        evidence=evidence,
        culprit="data"
        if "input" in (event.details.where or "") or "batch" in (event.details.where or "")
        else "app",
        next_steps=("Repeat the step from the snapshot with this rank on another GPU.",),
    )


def _plain_exit(
    event: LogRecord, subject: Subject, evidence: Evidence, message: EvidenceLine | None
) -> Finding:
    code = exit_code(event)
    why = f"A process ended by itself with exit code {code}, and no known line says why."
    if message is not None:
        why += f' The error before it: "{message.text[-_QUOTED_CHARS_MAX:]}".'
    lines = dict.fromkeys(filter(None, (message, *evidence)))
    step = "Read that rank's own output above the launcher's report."
    return replace(undecided("job.rank_exit", subject, why, lines, step), is_vague=True)
