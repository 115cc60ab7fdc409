"""Find the record that names the cause of a failure, and make the finding about it."""

import re
from collections.abc import Sequence
from dataclasses import replace
from math import inf
from signal import Signals
from typing import Final

import msgspec

from detectors.core.rules.jobs.exits import VICTIM_CODES
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, finding, message_finding
from detectors.inspect.input.unknown_lines import failures_before
from detectors.inspect.train_log.features import advice_on_feature
from detectors.inspect.train_log.frame_advice import (
    advice_on_packages,
    own_advice,
    where_raised,
)
from detectors.inspect.train_log.later_errors import later_error, uncaught_error
from detectors.inspect.train_log.missing_names import advice_on_names
from detectors.inspect.train_log.records import (
    FRAMES,
    Episode,
    LogRecord,
    TrainingLog,
    rank_of_file,
)
from outrider.catalogue.message_book import MESSAGES, Message
from outrider.parsers.text.prefixes import Stamp, seconds_between
from outrider.parsers.training.tracebacks import TracebackFrame
from outrider.signals import Subject

#: Exit codes of consequences: stopped by the launcher, or aborted by a watchdog.
SECONDARY_EXITS: Final = VICTIM_CODES | {0}
#: Segmentation fault, bus error, illegal instruction, floating point exception.
CRASHES: Final = frozenset({-11, -7, -4, -8, 139, 135, 132, 136})
#: Kinds that are causes without an entry in the catalogue, and how strong they are: 2 names the
#: cause, 1 only that this rank ended by itself.
_TIER: Final = {
    "pod_pressure": 2,
    "start_failed": 2,
    "port_in_use": 2,
    "peer_lost": 1,
    "config_network": 2,
    "config_version": 2,
    "node_failure": 2,
    "killed": 1,
    "elastic_exit": 1,
    "task_exit": 1,
    "pod_exit": 1,
}
#: Signals, and the entries for a rank that one of them has ended.
SIGNAL_OUTCOMES: Final = {
    Signals.SIGKILL: "rank_killed",
    Signals.SIGBUS: "rank_bus_error",
    Signals.SIGILL: "rank_illegal_instruction",
    Signals.SIGFPE: "rank_divided_by_zero",
    Signals.SIGSEGV: "rank_crashed",
}
#: Exit codes, as Python and as shells give them -> entry.
_EXIT_OUTCOMES: Final = {
    code: name for one, name in SIGNAL_OUTCOMES.items() for code in (-one.value, 128 + one.value)
}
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


def tier(one: LogRecord) -> int:
    """Return how strongly a record names a cause.

    2: it names the cause; 1: it says that a rank ended by itself; 0: it is a consequence.
    """
    if one.cause is not None:
        return 2
    if one.kind in ("elastic_exit", "task_exit", "pod_exit"):
        return 0 if exit_code(one) in SECONDARY_EXITS else 1
    if one.kind == "cancelled":
        return 2 if one.details.kind in ("node_failure", "oom") else 0
    return _TIER.get(one.kind, 0)


def exit_code(one: LogRecord) -> int | None:
    """Return the exit code, or minus the signal, of a line about an exit."""
    words = {
        "Killed": -9,
        "Segmentation fault": -11,
        "Bus error": -7,
        "Aborted": -6,
        "Terminated": -15,
        "Out Of Memory": -9,
        "Floating point exception": -8,
        **{one.name: -one.value for one in Signals},
    }
    reason = one.details.reason or ""
    if one.details.exitcode is not None:
        return one.details.exitcode
    return next((code for word, code in words.items() if reason.startswith(word)), None)


def is_crash(one: LogRecord) -> bool:
    """Return whether a process crashed by itself.

    No launcher and no watchdog sends these signals.
    """
    return exit_code(one) in CRASHES


#: An exception as a program prints it. PyTorch puts `[rankN]: ` before one that nothing caught.
_PRINTED_EXCEPTION: Final = re.compile(r"[\w.]+(?:Error|Exception)\b")


def _may_be_caught(one: LogRecord) -> bool:
    """Return whether a record is an exception in a rank's error file, without PyTorch's prefix.

    Such a file has no steps that would show whether the rank went on.
    """
    file = one.file or ""
    is_own_file = rank_of_file(file) is not None and "err" in file.rpartition("/")[2]
    return is_own_file and tier(one) == 2 and bool(_PRINTED_EXCEPTION.match(one.record.text))


def without_caught(episode: Episode) -> list[LogRecord]:
    """Return the records without exceptions after which a rank lived until another one ended."""
    uncaught = (one for one in episode.of("gloo_closed") if one.record.text.startswith("[rank"))
    lost_peer_at = {one.file: one.line for one in uncaught}
    exits = episode.of("elastic_exit")
    was_one_killed = any(exit_code(one) == -9 or is_crash(one) for one in exits)
    stopped = {one.record.rank for one in exits if was_one_killed and exit_code(one) == -15}
    return [
        one
        for one in episode.records
        if not (one.line < lost_peer_at.get(one.file, 0) or one.record.rank in stopped)
        or not _may_be_caught(one)
    ]


def first_cause(causes: list[LogRecord]) -> LogRecord:
    """Return the earliest of the strongest causes.

    Of exits, one that names a signal comes before a plain 1, and torchrun's `Root Cause` before
    the other failures that it lists above that.
    """
    best = max(tier(one) for one in causes)
    strongest = [one for one in causes if tier(one) == best]
    # No other failure makes a GPU report an uncorrectable error.
    broken = [
        one
        for one in strongest
        if "uncorrectable" in (one.details.error or "")
        or (one.cause is not None and one.cause.is_never_a_consequence)
    ]
    # That a worker died, or a write failed, is printed before the reason.
    reasons = [one for one in strongest if _is_reason_for(one, strongest[0])]
    strongest = broken or reasons or strongest
    if best == 1:
        strongest = [one for one in strongest if exit_code(one) != 1] or strongest
        if any(one.root_at is not None for one in strongest):
            strongest = [one for one in strongest if not one.is_later_failure]
        if all(one.root_at is not None for one in strongest):
            return min(strongest, key=lambda one: (one.root_at, one.order))
    if all(one.stamp is not None for one in strongest):
        return min(strongest, key=lambda one: (one.stamp or 0.0, one.order))
    return min(strongest, key=lambda one: one.order)


def _says_more(one: LogRecord, first: LogRecord) -> bool:
    """Return whether a specific message follows a general one of the same rank."""
    if one.cause is None or first.cause is None or one.cause.vagueness >= first.cause.vagueness:
        return False
    is_near = one.file == first.file and 0 < one.line - first.line <= _LINES_BESIDE
    is_own = first.cause.is_catch_all and first.cause.fault == "job.app_error"
    is_open = first.kind != "cuda_error" and not (is_own and first.cause.culprit is None)
    return is_near and is_open and one.record.rank in (None, first.record.rank)


def _is_reason_for(one: LogRecord, first: LogRecord) -> bool:
    """Return whether a later record gives the reason for the first one."""
    if _says_more(one, first):
        return True
    if one.kind not in _REASONS:
        return False
    if first.kind in _WITHOUT_REASON or "unknown error" in (first.details.error or ""):
        return True
    if first.kind != "exception" or (first.cause and first.cause.fault.startswith("gpu.")):
        return False
    # PyTorch wraps the errors of workers, replicas and scripts, and prints them below its own.
    is_below = one.file == first.file and 0 < one.line - first.line <= _LINES_BESIDE
    is_wrapped = is_below and first.details.type == "RuntimeError"
    is_wrapped = is_wrapped or (first.details.message or "").startswith("Caught ")
    return one.kind == "slurm_oom" or (is_wrapped and one.record.rank == first.record.rank)


def place(one: LogRecord, episode: Episode, log: TrainingLog, context: Context) -> Subject:
    """Return job, rank, node and GPU of a record.

    They come from its line, the context and other lines of the same process.
    """
    record = one.record
    rank = record.rank
    node = record.node or _node_beside(one, episode) or context.node
    gpu = record.gpu
    if rank is None and record.pid is not None:
        twins = [
            other
            for other in episode.records
            if other.record.pid == record.pid and other.record.rank is not None
        ]
        rank = twins[0].record.rank if twins else None
        local = next(
            (
                other.record.local_rank
                for other in episode.records
                if other.record.pid == record.pid and other.record.local_rank is not None
            ),
            None,
        )
        if rank is None and node is not None and local is not None:
            rank = context.rank_at(node, local)
    if rank is None and node is not None and record.local_rank is not None:
        rank = context.rank_at(node, record.local_rank)
        gpu = record.local_rank if gpu is None else gpu
    if rank is None and node is not None and gpu is not None:
        rank = context.rank_at(node, gpu)
    if rank is None and len(tasks := one.details.tasks) == 1:
        rank = tasks[0] if not context.ranks or tasks[0] in context.ranks else None
    known = context.rank_subject(rank)
    # A pod's name is not a node's.
    is_node = record.node in context.nodes or known.node is None
    return Subject(node=node, gpu=gpu) | known | Subject(node=record.node if is_node else None)


#: Lines between what happened to a process and where it ran.
_LINES_BESIDE: Final = 25


def _node_beside(one: LogRecord, episode: Episode) -> str | None:
    """Return the machine that a launcher names in a line of its own near a record."""
    near = [
        other
        for other in episode.of("process_place")
        if other.file == one.file
        and other.record.node
        and abs(other.line - one.line) <= _LINES_BESIDE
    ]
    return min(near, key=lambda other: abs(other.line - one.line)).record.node if near else None


#: A cause may be printed so much later than the complaints about it.
LATE_SECONDS: Final = 120.0
#: .. if it is one that the end of a job can make too (an exception, a loader): clocks differ by so
#: much.
SLACK_SECONDS: Final = 2.0
#: Kinds that name the ranks that are waited for.
_NAMED: Final = ("desync_missing", "desync_never", "barrier_missing")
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


def is_before(one: LogRecord, other: LogRecord, slack: float = 0.0) -> bool:
    """Return whether a record came more than `slack` seconds before another.

    Their stamps decide if both have one, else their order.
    """
    if one.stamp is not None and other.stamp is not None and one.stamp != other.stamp:
        return one.stamp < other.stamp - slack
    return one.order < other.order


def is_root(
    one: LogRecord, waits: list[LogRecord], episode: Episode, log: TrainingLog, context: Context
) -> bool:
    """Return whether the time-outs follow from a cause.

    A watchdog reports minutes after a rank has died, and the lines of two ranks have no reliable
    order in a file. So a cause is compared with the waits of its own rank, and with those of
    others only where both have a stamp.

    Args:
        one: a record that names a cause by itself.
        waits: the time-outs of collectives, in order.
    """
    if waits and "DDP expects same model" in one.record.text:
        return False  # it compares what a collective that timed out has left
    if not waits or is_before(one, waits[0]):
        return True
    rank = place(one, episode, log, context).rank
    if rank is None:
        return False
    own = [wait for wait in waits if wait.record.rank == rank]
    if own:
        # A rank that waited itself: what it met later follows from the end of the wait.
        return is_before(one, own[0])
    missing = {named for other in episode.of(*_NAMED) for named in other.details.ranks}
    if missing and rank not in missing:
        return False
    if one.stamp is None or waits[0].stamp is None:
        return True
    unprovoked = one.kind in HARD or one.kind == "segfault" or is_crash(one)
    return one.stamp - waits[0].stamp <= (LATE_SECONDS if unprovoked else SLACK_SECONDS)


#: Other ranks notice a death when a time-out ends, and sites set time-outs of up to two hours.
_FOLLOWS_SECONDS_MAX: Final = 2.5 * 3600
#: Ranks with the same error that an explanation lists.
_RANKS_NAMED: Final = 8
_QUOTED_CHARS_MAX: Final = 200
#: Libraries state the condition or the choices at the end of a long message.
_EXCEPTION_CHARS_MAX: Final = 400
_OF_LAUNCHERS: Final = ("ChildFailedError", "CalledProcessError", "ProcessExitedException")
#: Entries whose first step the names in the message make exact.
_OF_MISSING_NAMES: Final = ("module_missing", "library_has_other_interface")
#: Entries whose advice is to study the line that raised, which helps little inside a library.
_OF_ONE_LINE: Final = (
    *("attribute_missing", "key_missing", "index_out_of_range", "assertion_failed"),
    *("value_is_none", "value_has_other_type", "exception_in_own_code", "exception_not_known"),
)
_ERRORS_OF_SAVES: Final = ("RuntimeError", "OSError", "PermissionError", "CheckpointException")


def independent_error(one: LogRecord) -> str | None:
    """Return the kind of an error that no other rank's failure brings about, or None."""
    if one.kind == "cuda_oom":
        return "memory"
    if "uncorrectable ecc" in (one.details.error or "").lower():
        return "ecc"
    errno = one.details.errno or ""
    return "space" if tier(one) == 2 and ("space left" in errno or "quota" in errno) else None


def _on_other_ranks(one: LogRecord, rank: int | None, episode: Episode) -> dict[int, LogRecord]:
    """Return the first record of each other rank that has the same error."""
    kind = independent_error(one)
    same: dict[int, LogRecord] = {}
    for other in episode.of(one.kind) if rank is not None and tier(one) == 2 else ():
        is_same = (
            independent_error(other) == kind
            if kind
            else (other.cause, other.details) == (one.cause, one.details)
        )
        if is_same and other.record.rank is not None and other.record.rank != rank:
            same.setdefault(other.record.rank, other)
    return same


def cause_finding(one: LogRecord, episode: Episode, log: TrainingLog, context: Context) -> Finding:
    """Return the finding about the record that is the cause."""
    if (uncaught := uncaught_error(one, episode, log)) is not None:
        one = uncaught
        episode = replace(episode, records=episode.records[episode.records.index(one) :])
    chain = _chain(one, episode)
    if one.cause is not None:
        one = min(chain, key=_vagueness)
    subject = place(one, episode, log, context)
    same = _on_other_ranks(one, subject.rank, episode)
    shown = {id(other) for other in (one, *same.values())}
    others = [other for other in episode.records if id(other) not in shown]
    follow = [other for other in others if _is_close_in_time(one, other)]
    evidence = [other.evidence() for other in [one, *same.values(), *follow][:7]]
    count = "1 other line follows" if len(follow) == 1 else f"{len(follow)} other lines follow"
    cascade = f" {count} from it." if follow else ""
    if apart := [other for other in others if not _is_close_in_time(one, other)]:
        place_apart = apart[0].evidence().place
        cascade += f" The error in {place_apart} is hours apart, and may have another cause."
    if not others and _may_be_caught(one) and log.figures.has_steps():
        cascade = " No line shows that the job ended: the program may have caught this error."
    if (later := later_error(chain, episode)) and later.cause:
        cascade = (
            f" If the program caught it, or the file has several runs, the error in line "
            f"{later.line} counts: {own_words(later)}. {later.cause.headline}."
        )
    if same:
        ranks = ", ".join(map(str, sorted(same)[:_RANKS_NAMED]))
        more = f" and {len(same) - _RANKS_NAMED} more" if len(same) > _RANKS_NAMED else ""
        cascade = f" The same error is on rank{'s' * (len(same) > 1)} {ranks}{more}.{cascade}"
    if one.cause is not None:
        entry = _within(one.cause, chain[0].cause)
        if entry.is_general:
            said, frames = _about_traceback(one, chain)
            cascade = said + cascade
            advice = _advice(entry, one.details.message or "", frames)
            entry = msgspec.structs.replace(entry, advice=advice)
        return _by_entry(one, entry, subject, evidence, cascade, episode, log, context)
    match one.kind:
        case "pod_pressure":
            return outcome_finding(_eviction(one), subject, evidence, context, cascade)
        case "killed":
            is_of_ray = "worker" in one.record.text and "died" in one.record.text
            name = "ray_worker_died" if is_of_ray else "rank_killed"
            return outcome_finding(name, subject, evidence, context, cascade)
        case "node_failure" | "cancelled":
            return _lost_node(one, evidence, cascade, episode, log, context)
        case "start_failed" | "config_network" | "config_version" | "port_in_use":
            return start_finding(one, subject, evidence, context)
        case "peer_lost":
            return outcome_finding("process_not_heard", subject, evidence, context, cascade)
        case _:
            if name := _EXIT_OUTCOMES.get(exit_code(one) or 0, ""):
                return outcome_finding(name, subject, evidence, context, cascade)
            last = _last_words(one, episode, log)
            return _plain_exit(one, subject, evidence, last, _other_roots(subject, episode))


def _is_close_in_time(cause: LogRecord, other: LogRecord) -> bool:
    """Return whether a record can follow from a cause, as far as their stamps show."""
    if cause.stamp is None or other.stamp is None:
        return True
    first = Stamp(cause.stamp, cause.record.yearless)
    seconds = seconds_between(first, Stamp(other.stamp, other.record.yearless))
    return abs(seconds or 0.0) <= _FOLLOWS_SECONDS_MAX


def _advice(entry: Message, message: str, frames: Sequence[TracebackFrame]) -> tuple[str, ...]:
    """Return the advice of a general entry with what the exception and its frames add to it."""
    known = MESSAGES.named(entry.name)
    is_of_site = known is None or known.advice != entry.advice
    if entry.name in _OF_MISSING_NAMES and not is_of_site:
        named = advice_on_names(message, frames)
        return (*named, *entry.advice[1:]) if named else (*own_advice(message), *entry.advice)
    if not entry.is_catch_all and entry.name != "value_is_none":
        return entry.advice
    of_feature = advice_on_feature(frames)
    of_packages = advice_on_packages(frames) if entry.fault == "job.app_error" else ()
    is_internal = any("/torch/_" in one.path for one in frames[:1])
    if (is_internal or entry.name in _OF_ONE_LINE) and not is_of_site:
        return (*own_advice(message), *of_feature, *entry.advice, *of_packages)
    return (*own_advice(message), *entry.advice, *of_feature, *of_packages)


def outcome_finding(
    name: str, subject: Subject, evidence: Evidence, context: Context, more: str = ""
) -> Finding:
    """Return the finding of an entry that a rule has chosen, with `more` explanation."""
    return message_finding(context.messages.outcome(name), subject, evidence, more)


def _within(entry: Message, outer: Message | None) -> Message:
    """Give a general error of the program the culprit of its wrapper, such as a loader's data."""
    is_open = entry.is_general and entry.fault == "job.app_error" and entry.culprit is None
    if outer is None or not (outer.is_wrapper and is_open):
        return entry
    return msgspec.structs.replace(entry, culprit=outer.culprit, repair=outer.repair)


def _vagueness(one: LogRecord) -> float:
    """Return how little a record says. A wrapper says more only than an unknown exception."""
    if one.cause is None:
        return inf
    if one.cause.name == "queue_stayed_empty":
        return 3  # loaders poll their queue, and raise their reason while they handle this
    if one.cause.fault == "job.rank_exit" and _announces(one):
        return 2.75
    return 1.25 if one.cause.is_wrapper else one.cause.vagueness + one.cause.is_catch_all / 2


def _about_traceback(
    one: LogRecord, chain: list[LogRecord]
) -> tuple[str, Sequence[TracebackFrame]]:
    """Return where an exception was raised and how its traceback ends, and its frames."""
    is_wrapper = one.cause is not None and one.cause.is_wrapper
    first = chain[1] if is_wrapper and one is chain[0] and len(chain) > 1 else one
    frames = first.frames if first.kind == "exception" else ()
    where = where_raised(frames)
    if own_words(chain[-1]) == own_words(one):
        return where, frames
    end = f" Its traceback ends with {own_words(chain[-1])}."
    return (end + where if first is chain[-1] else where + end), frames


def _announces(one: LogRecord) -> bool:
    """Return whether an exception passes on another one, as an unknown one does after a colon."""
    if one.cause is None:
        return False
    is_unknown = one.cause.name == "exception_not_known"
    return one.cause.is_wrapper or (is_unknown and one.record.text.rstrip().endswith(":"))


def _chain(first: LogRecord, episode: Episode) -> list[LogRecord]:
    """Return an exception, those that were raised while handling it, and those that it wraps."""
    chain = [first]
    is_announced = _announces(first)
    for one in episode.records:
        is_own = (one.file, one.record.rank) == (first.file, first.record.rank)
        if not is_own or one.line <= first.line:
            continue
        if one.kind == "chained_frame":
            if one.line - chain[-1].line > _LINES_BESIDE:
                break
            is_announced = True
        elif one.kind not in FRAMES:
            if not is_announced or one.line - chain[-1].line > _WRAPPED_LINES_MAX:
                break
            if _announces(chain[-1]) and one.cause is None:
                break
            chain.append(one)
            is_announced = _announces(one)
    return chain


def own_words(one: LogRecord) -> str:
    """Return what a line says, without its prefixes, as a quotation."""
    details = one.details
    said = details.error or details.message or one.record.text.strip()
    if one.kind == "exception":
        said = ": ".join(filter(None, (details.type, details.message)))
    elif "NCCL WARN " in one.record.text:
        said = one.record.text.partition("NCCL WARN ")[2]
    if said.find("Reason: ") > _QUOTED_CHARS_MAX // 2:
        said = said[said.index("Reason: ") :]
    is_unknown = one.cause is not None and one.cause.is_catch_all
    limit = _EXCEPTION_CHARS_MAX if is_unknown else _QUOTED_CHARS_MAX
    return f'"{said[:limit].strip()}"'


def entry_finding(
    one: LogRecord, entry: Message, subject: Subject, evidence: Evidence, cascade: str = ""
) -> Finding:
    """Return the finding of a line's entry; a general one quotes the line."""
    quoted = f" Its own words: {own_words(one)}." if entry.is_general else ""
    subject |= Subject(nic=one.details.nic, pci=one.details.pci)
    return message_finding(entry, subject, evidence, quoted + cascade)


def _by_entry(
    one: LogRecord,
    entry: Message,
    subject: Subject,
    evidence: Evidence,
    cascade: str,
    episode: Episode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    """Return the finding of a line's entry, with what the other lines add to it."""
    found = entry_finding(one, entry, subject, evidence, cascade)
    if one.kind == "nan_local":
        return _nan(one, episode, subject, evidence, context)
    if entry.fault == "job.snapshot_failed":
        return _with_culprit_of_save(found, one)
    is_of_save = "Input/output" in (one.details.errno or "") or (
        entry.is_general and one.details.type in _ERRORS_OF_SAVES
    )
    if is_of_save and _is_in_save(one, episode):
        why = f"A checkpoint could not be written: {own_words(one)}.{cascade}"
        failed = finding("job.snapshot_failed", subject, why, evidence=evidence)
        if _OF_PROGRAM.search(one.record.text):
            failed = replace(failed, next_steps=(_CHECK_FOLDER,))
        return _with_culprit_of_save(failed, one)
    if entry.fault == "storage.hang" and one.details.errno and entry.is_restarted:
        return _with_culprit_of_storage(found, one, cascade, episode, log, context)
    return found


def _lost_node(
    one: LogRecord,
    evidence: Evidence,
    cascade: str,
    episode: Episode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    # Slurm's notice of the end is printed by a daemon that is alive: the notice about the node
    # names the dead one.
    named = [other for other in episode.of("node_failure") if other.record.node]
    subject = Subject(node=(named[0] if named else one).record.node, job=context.job_name)
    if "daemon" in one.record.text and not log.figures.has_steps():
        why = "MPI lost its daemon there. Before any step a firewall does that too." + cascade
        return finding(
            "node.lost",
            subject,
            why,
            evidence=evidence,
            culprit="none",
            response="page",
            repair="investigate",
            decisive=False,
            next_steps=("Find out why that node or pod ended; if it runs, check the firewall.",),
        )
    why = "The scheduler took the node for dead and ended the job." + cascade
    return finding("node.lost", subject, why, evidence=evidence)


def start_finding(
    one: LogRecord, subject: Subject, evidence: Evidence, context: Context
) -> Finding:
    """Return the finding about processes that could not connect at the start of a job."""
    if one.kind == "port_in_use":
        port = f" It is port {one.details.port}." if one.details.port else ""
        return outcome_finding("port_in_use", subject, evidence, context, port)
    if (entry := one.record.entry) is not None and entry.role == "cause":
        return entry_finding(one, entry, subject, evidence)
    peer = (one.details.peer or "").partition("<")[0]
    why = one.details.why or ("no usable interface" if one.kind == "config_network" else "")
    more = (f" They tried to reach {peer}." if peer else "") + (f" Reason: {why}." if why else "")
    return outcome_finding("processes_not_connected", subject, evidence, context, more)


def _eviction(one: LogRecord) -> str:
    """Return the entry for a pod that the kubelet has evicted."""
    resource = (one.details.resource or "").lower()
    if resource == "own storage":
        return "pod_over_storage_limit"
    is_of_disk = "storage" in resource or "disk" in resource
    return "pod_on_full_disk" if is_of_disk else "pod_without_memory"


def _with_culprit_of_storage(
    found: Finding,
    one: LogRecord,
    cascade: str,
    episode: Episode,
    log: TrainingLog,
    context: Context,
) -> Finding:
    """Blame the client of a node on which alone the storage fails."""
    nodes = {
        where
        for other in episode.of("storage_error")
        if (where := place(other, episode, log, context).node)
    }
    if (
        len(nodes) == 1
        and len(log.nodes | set(context.nodes)) > 1
        and len(episode.of("storage_error")) > 1
    ):
        return finding(
            "storage.hang",
            found.subject,
            f"Only {next(iter(nodes))} fails on storage ({one.details.errno}), other nodes do not: "
            f"its own client.{cascade}",
            evidence=found.evidence,
            culprit="node",
            response="restart",
            repair="reboot_node",
        )
    # A write to a terminal that was closed fails alike, but names no file.
    names_no_file = one.record.text.rstrip().endswith("] Input/output error")
    return replace(found, culprit="none") if names_no_file else found


#: How a write fails that the storage refused or cut short, and one that the program got wrong.
_OF_STORAGE: Final = re.compile(
    r"Input/output|(?i:i/?o ?error)|write failed|unexpected pos|space|quota|Stale|imed out"
)
_OF_PROGRAM: Final = re.compile(
    r"Permission|No such file|does not exist|not empty|File exists|a directory"
)
_CHECK_FOLDER: Final = (
    "Check the checkpoint's path: its folder must exist on this node, and allow the job to write."
)


def _with_culprit_of_save(found: Finding, one: LogRecord) -> Finding:
    """Blame the storage for a failed checkpoint only if it refused."""
    if _OF_PROGRAM.search(one.record.text):
        return replace(found, culprit="app", repair="fix_app")
    return found if _OF_STORAGE.search(one.record.text) else replace(found, culprit="none")


def _is_in_save(one: LogRecord, episode: Episode) -> bool:
    """Return whether an error comes from a save, by its traceback, or from safetensors.

    The callers of an error of storage may stand below it, in the traceback of what it caused.
    """
    below = _LINES_BESIDE if one.kind == "storage_error" else 0
    text = one.record.text
    is_named = "while serializing" in text or (one.kind == "storage_error" and "heckpoint" in text)
    return is_named or any(
        frame.file == one.file and -below < one.line - frame.line <= _LINES_BESIDE
        for frame in episode.of("saving_frame")
    )


def _nan(
    one: LogRecord,
    episode: Episode,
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
        if "input" in (one.details.where or "") or "batch" in (one.details.where or "")
        else "app",
        next_steps=("Repeat the step from the snapshot with this rank on another GPU.",),
    )


def _last_words(end: LogRecord, episode: Episode, log: TrainingLog) -> EvidenceLine | None:
    """Return the error that was printed before a rank's exit, where no entry knows it."""
    for one in episode.of("exception", "nccl_error", "teardown"):
        if one.order < end.order and one.details.type not in _OF_LAUNCHERS:
            return one.evidence()
    sources = (one for one in log.sources if one.file == end.file)
    return next(
        (line for one in sources for line in failures_before(one, end.line, log.messages)), None
    )


def _other_roots(subject: Subject, episode: Episode) -> str:
    """Return a sentence on the ranks that the job's other launchers name as their first failure."""
    named = {one.record.rank for one in episode.of("elastic_exit") if one.root_at is not None}
    ranks = sorted(rank for rank in named if rank is not None and rank != subject.rank)
    listed = f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks[:_RANKS_NAMED]))}"
    return f" torchrun also names {listed} as a root cause." if ranks else ""


def _plain_exit(
    one: LogRecord, subject: Subject, evidence: Evidence, said: EvidenceLine | None, more: str
) -> Finding:
    code = exit_code(one)
    why = f"A rank ended by itself with exit code {code}, and no known line says why.{more}"
    if said is not None:
        why += f' The error before it: "{said.text[-_QUOTED_CHARS_MAX:]}".'
    return finding(
        "job.rank_exit",
        subject,
        why,
        is_vague=True,
        evidence=dict.fromkeys(filter(None, (said, *evidence))),
        culprit="none",
        response="page",
        repair="investigate",
        decisive=False,
        next_steps=("Read that rank's own output above the launcher's report.",),
    )
