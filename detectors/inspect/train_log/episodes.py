"""Find the cause of one failure episode in a log: one finding, however many ranks report it.

The checks are, in this order: was the stop requested; did the job survive it; does the kernel log
explain it; does a rank report a cause; did a collective wait for one rank; did the transport fail.

This ordering has no counterpart in live monitoring, where the same facts arrive as timestamped
signals.
"""

import re
from collections import defaultdict
from dataclasses import replace
from typing import Final

from detectors.inspect.context import Context
from detectors.inspect.findings import MACHINE_PARTS, Finding, FirstFailure, finding, undecided
from detectors.inspect.train_log.causes import (
    CauseStrength,
    cause_finding,
    cause_strength,
    entry_finding,
    exit_code,
    first_cause,
    has_crashed,
    independent_error,
    is_before,
    is_root,
    outcome_finding,
    quoted_message,
    start_finding,
    subject_of,
)
from detectors.inspect.train_log.collectives import (
    NETWORK_KINDS,
    find_hang,
    find_network_fault,
    find_recovered_errors,
)
from detectors.inspect.train_log.machine_faults import with_victims
from detectors.inspect.train_log.planned_stops import find_planned_stop
from detectors.inspect.train_log.rank_comparison import compare_ranks
from detectors.inspect.train_log.records import (
    EXITS,
    WAITS,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
)
from detectors.inspect.train_log.trouble import (
    ends_its_process,
    has_continued,
    is_failed_save,
    is_trouble,
)
from outrider.incidents import KILLED_CODES

_HARD_NETWORK: Final = frozenset({"ib_completion", "peer_closed", "peer_reset", "gloo_closed"})
_STORE_LOST: Final = ("store_lost", "store_unreachable", "init_store_error")
#: Kinds that show that a job has broken down, and not why.
_BREAKDOWNS: Final = (
    *_STORE_LOST,
    "teardown",
    "nccl_error",
    "exception",
    "monitor_timeout",
    "abort",
)
#: NCCL's results if a socket, a device or shared memory cannot be set up.
_SETUP_ERRORS: Final = ("system", "SystemError", "internal")
_CUDA_ERROR: Final = "nccl_met_cuda_error"
_HIP_ERROR: Final = "rccl_met_hip_error"
_AMD_LIBRARY: Final = re.compile(r"(?i:rccl|rocm)|hipify|/hip/")
#: NCCL's result if a call of CUDA failed.
_CUDA_FAILURE_CODES: Final = ("cuda", "UnhandledCudaError")
#: Seconds that a loader keeps its job waiting, from which it is a stall and no slow batch, where
#: nothing else is wrong.
STALL_SECONDS: Final = 120.0
#: Words by which an error reports that another process failed first.
_PEER_FAILURE_PATTERN: Final = re.compile(
    r"[Rr]emote|by peer|Broken pipe|ChildFailed|SignalException|aborted"
)
#: How Python prints a warning.
_WARNING: Final = re.compile(r":\d{1,7}: \w{0,60}Warning: ")
_ASK_NCCL: Final = "Run the job with NCCL_DEBUG=INFO, so that NCCL prints its reason."


def explain_episode(
    episode: ErrorEpisode, log: TrainingLog, context: Context, host_faults: list[Finding]
) -> list[Finding]:
    """Return a finding for each independent cause of an episode.

    Args:
        host_faults: what the kernel reports about the job's processes, such as an OOM kill.
    """
    trouble = [record for record in episode.records if is_trouble(record)]
    found = _analyze_episode(episode, trouble, log, context, host_faults)
    if found is None:
        return []
    node = next(filter(None, (end.record.node for end in episode.of(*EXITS))), None)
    causes = [
        replace(cause, failure=FirstFailure(node=node))
        for cause in _by_cause(found, episode, log, context)
    ]
    return [compare_ranks(cause, episode, log, context) for cause in causes]


def _analyze_episode(
    episode: ErrorEpisode,
    trouble: list[LogRecord],
    log: TrainingLog,
    context: Context,
    host: list[Finding],
) -> Finding | None:
    causes = [event for event in trouble if cause_strength(event) > CauseStrength.CONSEQUENCE]
    if planned := find_planned_stop(episode, causes, trouble, log, context):
        unsaved = [event for event in causes if is_failed_save(event)]
        return cause_finding(first_cause(unsaved), episode, log, context) if unsaved else planned
    if not trouble:
        return None
    if set(episode.counts) == {"store_lost", "rendezvous_end"}:
        why = "No rank failed. The launcher that hosts the store ended before the others."
        lines = [event.evidence() for event in episode.of("rendezvous_end")]
        return finding("job.planned_stop", context.job_subject, why, evidence=lines)
    if has_continued(episode):
        return _survived(episode, trouble, log, context)
    if host:
        return with_victims(max(host, key=lambda found: found.severity), [episode], log, context)
    found = _find_fatal_cause(episode, trouble, causes, log, context)
    return _by_setup(found, episode, log, context) or (
        found and _with_reason(found, episode, context)
    )


def _is_of_a_line(found: Finding, context: Context) -> bool:
    """Return whether the entry of one line explains a finding."""
    entry = context.messages.named(found.data.message) if found.data.message else None
    return entry is not None and entry.log != "outcome"


def _by_setup(
    found: Finding | None, episode: ErrorEpisode, log: TrainingLog, context: Context
) -> Finding | None:
    """Return what a message means before any step, unless the log shows a cause or a part."""
    entries = [
        (event, entry)
        for event in episode.records
        if (entry := event.record.entry) is not None and entry.before_steps
    ]
    if not entries or log.metrics.has_steps():
        return None
    if found is not None and not found.is_vague:
        is_open = found.culprit == "none" and found.fault != "job.hang"
        is_of_start = found.fault == "job.start_failed" and not _is_of_a_line(found, context)
        if not (is_open or is_of_start):
            return None
    logged, entry = min(entries, key=lambda item: item[1].is_general)
    if found is not None and _is_own_failure(found) and is_before(_first(found, episode), logged):
        return None  # the others wait in vain for a rank that has failed
    lines = [other.evidence() for other, same in entries if same is entry]
    return entry_finding(logged, entry, subject_of(logged, episode, context), lines)


def _is_own_failure(found: Finding) -> bool:
    """Return whether a rank has met an error of its program, its hardware or its storage."""
    if found.fault.startswith(("link.", "nic.")):
        return not found.is_vague
    is_own = found.fault.startswith(("job.app_error", "gpu.", "storage."))
    return is_own and bool(found.data.message)


def _with_reason(found: Finding, episode: ErrorEpisode, context: Context) -> Finding:
    """Put NCCL's own reason first, where no entry matches it and the finding names no cause."""
    has_entry = _is_of_a_line(found, context)
    if not (found.is_vague or (found.fault == "job.start_failed" and not has_entry)):
        return found
    reasons = _first_warnings(episode) + episode.of("reason")
    if not reasons:
        is_of_nccl = any(
            not _PEER_FAILURE_PATTERN.search(event.record.text)
            for event in episode.of("nccl_error")
        )
        is_asked = has_entry or found.data.message in (_CUDA_ERROR, _HIP_ERROR)
        needs_log = is_of_nccl and found.fault == "job.rank_exit" and not is_asked
        return replace(found, next_steps=(_ASK_NCCL, *found.next_steps)) if needs_log else found
    reason = reasons[0]
    # PyTorch prints NCCL's reason below its own exception, which adds nothing.
    first = _first(found, episode)
    is_wrapper = first.kind == "exception" and "NCCL error" in first.record.text
    evidence = tuple(dict.fromkeys((reason.evidence(), *found.evidence)))
    if has_entry and not is_wrapper:
        explanation = f"{found.explanation} Before that, NCCL warned: {quoted_message(reason)}."
        is_earlier = is_before(reason, first)
        return replace(found, explanation=explanation, evidence=evidence) if is_earlier else found
    headline = "NCCL gives a reason that Outrider does not know"
    fault = found.fault if is_wrapper or found.fault == "job.start_failed" else "job.rank_exit"
    why = f"{headline}. Its own words: {quoted_message(reason)}."
    step = "Look that message up; NCCL_DEBUG=INFO shows what led to it."
    unknown = undecided(fault, found.subject, why, evidence, step)
    return replace(unknown, headline=headline, layers=found.layers)


def _first_warnings(episode: ErrorEpisode) -> list[LogRecord]:
    """Return NCCL's unknown warnings, except those after a known failure of their process."""
    failed = set()
    first = []
    for event in episode.of("nccl_warn", "peer_connect", *_HARD_NETWORK):
        process = (event.file, event.record.node, event.record.pid, event.record.rank)
        if event.kind != "nccl_warn":
            failed.add(process)
        elif process not in failed:
            first.append(event)
    return first


def _first(found: Finding, episode: ErrorEpisode) -> LogRecord:
    """Return the record that a finding quotes first."""
    quoted = (event for event in episode.records if event.evidence() in found.evidence[:1])
    return next(quoted, episode.records[0])


def _by_cause(
    found: Finding, episode: ErrorEpisode, log: TrainingLog, context: Context
) -> list[Finding]:
    """Split the finding about an episode in which ranks failed for independent reasons.

    Only a rank's first trouble counts. Ranks with one kind of error are one finding, except for
    broken GPUs that are known to be in different machines.
    """
    firsts: dict[int, LogRecord] = {}
    for event in episode.records:
        if event.record.rank is not None and event.kind != "nccl_warn" and is_trouble(event):
            firsts.setdefault(event.record.rank, event)
    groups: dict[tuple[str, str | None], list[LogRecord]] = defaultdict(list)
    for event in firsts.values():
        if kind := independent_error(event):
            node = subject_of(event, episode, context).node if kind == "ecc" else None
            groups[kind, node].append(event)
    causes = [first_cause(group) for group in groups.values()]
    main = next((event for event in causes if event.evidence() in found.evidence[:1]), None)
    if main is None or len(causes) == 1 or has_continued(episode):
        return [found]
    owner = {
        event.record.rank: cause
        for cause, group in zip(causes, groups.values(), strict=True)
        for event in group
    }
    split = []
    for cause in sorted(causes, key=lambda event: event is not main):
        own = [event for event in episode.records if owner.get(event.record.rank, main) is cause]
        split.append(cause_finding(cause, replace(episode, records=own), log, context))
    return split


def _survived(
    episode: ErrorEpisode, trouble: list[LogRecord], log: TrainingLog, context: Context
) -> Finding | None:
    """Return findings about trouble after which the job continued.

    A link may need a look, all else is only recorded.
    """
    network = find_recovered_errors(episode, log, context)
    if network:
        return network[0]
    causes = [event for event in trouble if cause_strength(event) > CauseStrength.OWN_EXIT]
    if not causes:
        return None
    first = first_cause(causes)
    # Errors that a run survives are not each other's consequences.
    repeats = {id(event) for event in causes if event is not first and event.is_program_error}
    own = [event for event in episode.records if id(event) not in repeats]
    cause = cause_finding(first, replace(episode, records=own), log, context)
    why = f"{cause.explanation} The job went on all the same."
    if cause.fault in ("storage.full", "job.snapshot_failed"):  # the next save fails too
        return replace(cause, response="page", explanation=why)
    if ends_its_process(first) and log.ends_soon_after(episode):
        late = "No process survives that, so the last steps were printed late or by another one."
        return replace(cause, explanation=f"{cause.explanation} {late}")
    if (
        cause.culprit in MACHINE_PARTS
        and cause.fault.startswith("gpu.")
        and cause.fault != "gpu.missing"
    ):
        return replace(cause, response="page", explanation=why)  # it needs a reset all the same
    if cause.is_vague or cause.fault == "gpu.missing":  # libraries try things, and log errors
        why = "A process printed an error, and the job went on."
        return replace(cause, response="ignore", state="resolved", explanation=why)
    is_noise = log.has_ended_well() or all(_WARNING.search(event.record.text) for event in causes)
    if is_noise and cause.culprit not in (*MACHINE_PARTS, "storage"):
        return replace(cause, response="ignore", state="resolved", explanation=why)
    return replace(cause, response="watch", state="resolved", explanation=why)


def _find_fatal_cause(
    episode: ErrorEpisode,
    trouble: list[LogRecord],
    causes: list[LogRecord],
    log: TrainingLog,
    context: Context,
) -> Finding | None:
    """Return a finding about what ended the job.

    First a cause that a rank names, then a collective that one rank missed, then the transport.
    """
    waits = [event for event in trouble if event.kind in WAITS]
    sure = [event for event in causes if cause_strength(event) == CauseStrength.NAMES_CAUSE]
    strong = [
        event
        for event in causes
        if cause_strength(event) == CauseStrength.NAMES_CAUSE or has_crashed(event)
    ]
    roots = [event for event in strong if is_root(event, waits, episode, context)]
    network = [event for event in trouble if event.kind in _HARD_NETWORK]
    if roots:
        cause = first_cause(roots)
        if not network or is_before(cause, network[0]) or _is_unordered(cause, network[0]):
            return cause_finding(cause, episode, log, context)
    hang = find_hang(episode, log, context)
    transport = find_network_fault(episode, log, context) if episode.of(*NETWORK_KINDS) else None
    broken = transport is not None and transport.fault not in ("job.rank_exit", "node.lost")
    if hang is not None and not (broken and hang.fault == "job.hang" and hang.subject.rank is None):
        return hang
    # The launcher names the process to which the others lost their connection.
    signalled = [
        event for event in causes if exit_code(event) in KILLED_CODES or has_crashed(event)
    ]
    if transport is not None and transport.fault == "job.rank_exit" and signalled and not sure:
        return cause_finding(first_cause(signalled), episode, log, context)
    if transport is not None and (broken or not sure):
        return transport
    # A launcher's report of exit code 1 is less specific than the error before it.
    is_plain_exit = not sure and all(exit_code(event) == 1 for event in causes)
    if is_plain_exit and (setup := _failed_setup(episode, log, context)):
        return setup
    of_cuda = [
        event.evidence()
        for event in episode.of("nccl_error")
        if event.details.code in _CUDA_FAILURE_CODES
    ]
    if is_plain_exit and of_cuda and transport is None:
        return outcome_finding(_runtime_error(episode), context.job_subject, of_cuda, context)
    if causes:
        return cause_finding(first_cause(causes), episode, log, context)
    return _stall(episode, log, context) or _teardown_only(episode, trouble, log, context)


def _runtime_error(episode: ErrorEpisode) -> str:
    """Return the outcome for an `unhandled cuda error`; RCCL uses these words for HIP, too."""
    nccl_events = episode.of("nccl_error", "nccl_warn")
    return (
        _HIP_ERROR
        if any(_AMD_LIBRARY.search(event.record.text) for event in nccl_events)
        else _CUDA_ERROR
    )


def _is_unordered(event: LogRecord, other: LogRecord) -> bool:
    """Return whether nothing shows which of two records came first."""
    return event.file != other.file and None in (event.stamp, other.stamp)


def _failed_setup(episode: ErrorEpisode, log: TrainingLog, context: Context) -> Finding | None:
    """Find a job without any step whose transport could not be set up, or was used wrongly."""
    for event in episode.of("nccl_error"):
        if str(event.details.code).startswith("Invalid"):
            lines = [event.evidence()]
            return outcome_finding("nccl_refused_call", context.job_subject, lines, context)
    failed = episode.of(
        "ib_call", "peer_connect", "store_unreachable", "store_timeout", "init_store_error"
    )
    if episode.of("starting_frame", "connecting_frame"):
        failed += episode.of("nccl_error", "exception", "store_lost")
    elif not episode.of("teardown"):
        failed += [
            event for event in episode.of("nccl_error") if event.details.code in _SETUP_ERRORS
        ]
    if not failed or log.metrics.has_steps():
        return None
    evidence = [event.evidence() for event in failed[:8]]
    of_nccl = episode.of("nccl_error")
    if failed[0].kind == "nccl_error" or (of_nccl and failed[0].kind == "exception"):
        quote = f" Its own words: {quoted_message(of_nccl[0])}."
        is_of_cuda = of_nccl[0].details.code in _CUDA_FAILURE_CODES
        name = _runtime_error(episode) if is_of_cuda else "nccl_failed_without_reason"
        return outcome_finding(name, context.job_subject, evidence, context, quote)
    return start_finding(failed[0], context.job_subject, evidence, context)


def _stall(episode: ErrorEpisode, log: TrainingLog, context: Context) -> Finding | None:
    """Find data loaders that keep the job waiting, if there is no other fault."""
    stalls = episode.of("loader_stall")
    if not stalls or max(event.details.seconds or 0.0 for event in stalls) < STALL_SECONDS:
        return None
    ranks = sorted({event.record.rank for event in stalls if event.record.rank is not None})
    subject = context.rank_subject(ranks[0] if len(ranks) == 1 else None)
    nodes = context.nodes_of(ranks)
    several = len(ranks) > 1 and len(nodes) != 1
    return finding(
        "job.dataloader_stall",
        subject,
        "Data do not arrive"
        + (" on several nodes: what they share is the storage." if several else " at this rank."),
        evidence=[event.evidence() for event in stalls],
        culprit="storage" if several else "data",
        repair="fix_storage" if several else "fix_data",
    )


def _teardown_only(
    episode: ErrorEpisode, trouble: list[LogRecord], log: TrainingLog, context: Context
) -> Finding | None:
    """Analyze a log that has only consequences."""
    fatal = [event for event in trouble if event.kind in _BREAKDOWNS]
    aborts = [event for event in trouble if event.kind in EXITS and exit_code(event) in (-6, 134)]
    if all(event.details.type == "ChildFailedError" for event in fatal):
        fatal = aborts + fatal
    fatal = fatal or [event for event in trouble if event.kind == "ib_completion"]
    if not fatal:
        return None
    first = fatal[0]
    evidence = [event.evidence() for event in fatal[:8]]
    # A launcher that cannot close its rendezvous has lost the store before its own exception.
    is_of_store = any(
        event.order < first.order and "ConnectionError" in event.record.text
        for event in episode.of("rendezvous_end")
    )
    if is_of_store or first.kind in _STORE_LOST:
        return outcome_finding("store_lost", context.rank_subject(0), evidence, context)
    subject = context.rank_subject(None)
    if first.kind in (*EXITS, "abort"):
        return outcome_finding("rank_aborted", subject, evidence, context)
    why = "The job broke down, but only consequences are in this log"
    if first.kind == "teardown" or _PEER_FAILURE_PATTERN.search(first.record.text):
        why += "."
    else:
        why = (
            f"The job broke down, and no known line says why. First error: {quoted_message(first)}."
        )
    return finding(
        "job.rank_exit",
        subject,
        why,
        evidence=evidence,
        culprit="none",
        is_vague=True,
        repair="investigate",
        layers=("communication",),
        decisive=False,
        next_steps=(
            "Get the logs of the other ranks, the earliest first.",
            "If a rank ended without a word, look for the OOM killer, an Xid or a link that went "
            "down in its node's kernel log: dmesg -T",
            "If no log has a cause, run the job again with NCCL_DEBUG=INFO.",
        ),
    )
