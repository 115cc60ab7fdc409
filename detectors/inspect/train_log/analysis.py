"""Find the incidents of a training log: one finding each, however many ranks report it.

For each episode of trouble, in this order: was the stop asked for; does the kernel name a broken
part; did the job survive it; does a rank name a cause; did a collective wait for one rank; did the
transport break. Figures (loss, NaN) are analyzed separately.

The chain of causes in a log has no live counterpart: live, the same facts arrive as signals with
their own times.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from detectors.inspect.captures import Capture
from detectors.inspect.context import Context
from detectors.inspect.findings import Finding, finding, message_finding
from detectors.inspect.kernel_lines import AS_KERNEL, KernelLines
from detectors.inspect.kinds import analyzer_of
from detectors.inspect.program_xids import says_only_stopped
from detectors.inspect.results import ends_with_results, goes_on_after
from detectors.inspect.sources import Source
from detectors.inspect.train_log.attempts import join_attempts, split_attempts
from detectors.inspect.train_log.causes import (
    LATE_SECONDS,
    cause_finding,
    entry_finding,
    exit_code,
    first_cause,
    independent_error,
    is_before,
    is_crash,
    is_root,
    outcome_finding,
    own_words,
    place,
    start_finding,
    tier,
    with_last_words,
    without_caught,
)
from detectors.inspect.train_log.collectives import (
    NETWORK_KINDS,
    complaints,
    find_hang,
    find_network_fault,
    find_recovered_errors,
)
from detectors.inspect.train_log.last_words import with_known_last_words
from detectors.inspect.train_log.log_ends import (
    ends_with_full_bar,
    failed_nccl_call,
    find_silent_exit,
    with_fatal_signal,
)
from detectors.inspect.train_log.planned_stops import PLANS, find_planned_stop
from detectors.inspect.train_log.records import (
    FRAMES,
    LATE_STEPS_MAX,
    Episode,
    LogRecord,
    TrainingLog,
    read_log,
)
from detectors.inspect.train_log.setbacks import End
from detectors.inspect.train_log.stray_errors import drop_stray_errors
from detectors.inspect.train_log.wrong_results import find_wrong_results
from outrider.catalogue import RESPONSES
from outrider.parsers.train_log import parse_line
from outrider.signals import Subject

#: Culprits that are parts of machines: what they break is explained by them, whatever else was
#: going on.
_PARTS: Final = frozenset({"gpu", "node", "link", "nic", "switch"})
#: A process, or one of its threads, that the kernel names.
_PID: Final = re.compile(
    r"(?:Killed process |task \S{1,40}?:|pid=|\[(?=\d{1,9}\]: segfault))(\d{1,9})"
)
_WAITS: Final = frozenset(
    {
        "watchdog_timeout",
        "watchdog_status",
        "watchdog_blocking_wait",
        "desync_timeout",
        "gloo_timeout",
        "barrier_timeout",
    }
)
_HARD_NETWORK: Final = frozenset({"ib_completion", "peer_closed", "peer_reset", "gloo_closed"})
#: NCCL's result if a socket, a device or shared memory cannot be set up.
_SYSTEM_ERROR: Final = ("system", "SystemError")
_CUDA_ERROR: Final = "nccl_met_cuda_error"
_HIP_ERROR: Final = "rccl_met_hip_error"
_OF_AMD: Final = re.compile(r"(?i:rccl|rocm)|hipify|/hip/")
#: NCCL's result if a call of CUDA failed.
_OF_CUDA: Final = ("cuda", "UnhandledCudaError")
#: Seconds that a loader keeps its job waiting, from which it is a stall and no slow batch, where
#: nothing else is wrong.
STALL_SECONDS: Final = 120.0
#: Words by which an error says that another process failed first.
_OF_A_PEER: Final = re.compile(r"[Rr]emote|by peer|Broken pipe|ChildFailed|SignalException|aborted")
#: How Python prints a warning.
_WARNING: Final = re.compile(r":\d{1,7}: \w{0,60}Warning: ")
_ASK_NCCL: Final = "Run the job with NCCL_DEBUG=INFO, so that NCCL prints its reason."
_EXITS: Final = ("elastic_exit", "task_exit")
#: How C++ and PyTorch's hook print an exception that ends the process; a CUDA error does, too.
_UNCAUGHT: Final = re.compile(
    r"what\(\): |\[rank\d+\]: [\w.]+(?:Error|Exception)\b|Error: CUDA error: (?!out of)"
)
#: After these errors of CUDA, every further call of the process fails. ROCm
#: aborts it by itself.
_CONTEXT_LOST: Final = re.compile(
    r"illegal (?:memory access|instruction) was|misaligned address|unspecified launch failure"
    r"|launch timed out and|device-side assert triggered|(?:Exception|access fault) by GPU node"
)
#: Faults with which no job starts on a GPU. One that has trained to its end did not need the tool.
_OF_TOOLS: Final = ("gpu.missing", "node.driver_mismatch")


def analyze(sources: Sequence[Source], context: Context) -> list[Finding]:
    """Return the findings of one job's logs, those of its first attempt first."""
    attempts = split_attempts(sources)
    return join_attempts([(one, _analyze_attempt(one.sources, context)) for one in attempts])


def _analyze_attempt(sources: Sequence[Source], context: Context) -> list[Finding]:
    captures = [Capture(source) for source in sources]
    log = read_log(sources, context)
    for source in sources:
        source.is_understood = (
            source.is_understood or ends_with_full_bar(source) or ends_with_results(source)
        )
    drop_stray_errors(log)
    _join_across_late_steps(log.episodes)
    figures = find_wrong_results(log, context)
    of_machines = kernel_findings(log, context)
    refuted = [one for one in of_machines if _is_refuted(one, log)]
    of_machines = [one for one in of_machines if one not in refuted]
    printed = [one for one in of_machines if _is_diagnosis(one)]
    kernel = [one for one in of_machines if one not in printed]
    loud = [one for one in kernel if one.severity >= RESPONSES.index("page")]
    hardware = [one for one in loud if one.culprit in _PARTS]
    host = [one for one in loud if one not in hardware]
    # A program's fault that the kernel saw needs no operator by itself; where it ended the job it
    # does.
    quiet = [
        replace(one, response="page")
        for one in kernel
        if one.response == "watch" and one.fault == "job.app_error" and not says_only_stopped(one)
    ]
    explained: list[Episode] = []
    found: list[Finding] = []
    silent: list[Episode] = []
    for episode in (one for one in log.episodes if not _is_noise(one, log)):
        episode.records = without_caught(episode)
        trouble = [one for one in episode.records if _is_trouble(one)]
        if hardware and not _went_on(episode):
            explained.append(episode)
        elif (one := _analyze_episode(episode, trouble, log, context, host or quiet)) is not None:
            causes = _by_cause(one, episode, log, context)
            found += [_of_earlier_run(cause, episode, log) for cause in causes]
        elif not episode.recovered:
            silent.append(episode)
    _keep_unread(log, silent)
    found += [_with_victims(one, explained, log, context) for one in hardware]
    if not log.episodes:
        found += [one for one in kernel if one not in hardware]
    # Job scripts often print the state of their machine, unused ports and old counts included.
    is_aside = bool(found) or log.figures.has_steps() or log.has_ended_well()
    if reasons := _missing_gpus(printed, found, log):
        found = reasons + found
    aside = [one for one in printed if one not in reasons]
    found += [replace(one, response="watch") if is_aside else one for one in aside]
    if log.success is not None:
        found = [one for one in found if one not in printed]
        figures = []
    found = _loudest(_joined(_without_echo(found, figures) + figures))
    found = with_known_last_words(found, log, context)
    if not any(one.severity >= RESPONSES.index("page") for one in found):
        found = with_fatal_signal(found, log, context) or find_silent_exit(log, context)
    if not (found or log.episodes or log.figures.has_steps()):
        found = [one for capture in captures for one in capture.findings(context)]
    if any(one.severity for one in found):
        for note in log.machines.notes(is_node_known=context.node is not None):
            sources[0].note(note)
    found += [replace(one, response="ignore") for one in refuted]
    return found + [
        replace(message_finding(entry, Subject(), [one.evidence()]), response="ignore")
        for one in log.notes.values()
        if (entry := one.record.entry) is not None
    ]


def _of_earlier_run(found: Finding, episode: Episode, log: TrainingLog) -> Finding:
    """Page nobody for a program's error if a later run, as in one `nohup.out`, has not met it."""
    is_own = found.fault in ("job.app_error", "job.oom") and found.response == "page"
    if not is_own or any(map(_ends_its_process, episode.records)):
        return found
    if not _has_later_run(episode, log):
        return found
    why = f"{found.explanation} Later in this log, a run trains without that error."
    return replace(
        found, explanation=why, response="watch", state="resolved", prevents_healthy_verdict=True
    )


def _has_later_run(episode: Episode, log: TrainingLog) -> bool:
    """Return whether the log's last run follows an episode, and seems to have come to its end."""
    last = log.episodes[-1].records[-1]
    is_long = log.records - last.order > LATE_STEPS_MAX
    if not episode.recovered:
        is_alone = len(log.sources) == 1 and not episode.of(*_EXITS)
        has_results = is_alone and goes_on_after(log.sources[0], last.line)
        return has_results and not log.has_work_left() and not log.figures.has_steps()
    end = log.end()
    return episode.restarted and (end is End.REACHED or (end is End.UNKNOWN and is_long))


def _is_refuted(one: Finding, log: TrainingLog) -> bool:
    """Return whether a tool found no usable driver before a run that then ended well."""
    if one.fault not in _OF_TOOLS or not log.has_ended_well():
        return False
    return all(log.trains_after(line) and "NVRM" not in line.text for line in one.evidence)


def _missing_gpus(printed: list[Finding], found: list[Finding], log: TrainingLog) -> list[Finding]:
    """Return why a machine has no GPUs, if nothing else explains a job without any step."""
    is_unknown = all(
        (one.is_vague and one.fault == "job.rank_exit")
        or one.data.message == "pod_cannot_be_placed"
        for one in found
    )
    if not found or not is_unknown or log.figures.has_steps():
        return []
    return [one for one in printed if one.fault == "gpu.missing"]


def _is_noise(episode: Episode, log: TrainingLog) -> bool:
    """Return whether trouble did not matter to a run that has reached its goal.

    A failed save matters, and so do an attempt that ended and a link that needs a look.
    """
    if log.success is None or log.success in episode.records:
        return False
    has_ended = episode.records[0].order < log.success.order and episode.of(*_EXITS)
    of_link = episode.of("ib_completion", "ib_async", "ib_recovery")
    return not (has_ended or of_link or any(map(_is_unsaved, episode.records)))


def _join_across_late_steps(episodes: list[Episode]) -> None:
    """Join a job's end to the uncaught error before it, if it has no cause of its own.

    Launchers copy standard output and standard error separately, so steps may follow the error.
    """
    if len(episodes) < 2:
        return
    before, end = episodes[-2:]
    is_unexplained = bool(end.of(*_EXITS)) and all(tier(one) < 2 for one in end.records)
    is_near = end.records[0].order - before.records[-1].order <= LATE_STEPS_MAX
    is_uncaught = any(_UNCAUGHT.search(one.record.text) for one in before.records)
    if is_unexplained and is_near and is_uncaught and not before.of(*_EXITS):
        end.records[:0] = before.records
        end.counts += before.counts
        del episodes[-2]


def _by_cause(
    found: Finding, episode: Episode, log: TrainingLog, context: Context
) -> list[Finding]:
    """Split the finding about an episode in which ranks failed for independent reasons.

    Only a rank's first trouble counts. Ranks with one kind of error are one finding, except for
    broken GPUs that are known to be in different machines.
    """
    firsts: dict[int, LogRecord] = {}
    for one in episode.records:
        if one.record.rank is not None and one.what != "nccl_warn" and _is_trouble(one):
            firsts.setdefault(one.record.rank, one)
    groups: dict[tuple[str, str | None], list[LogRecord]] = defaultdict(list)
    for one in firsts.values():
        if kind := independent_error(one):
            node = place(one, episode, log, context).node if kind == "ecc" else None
            groups[kind, node].append(one)
    causes = [first_cause(group) for group in groups.values()]
    main = next((one for one in causes if one.evidence() in found.evidence[:1]), None)
    if main is None or len(causes) == 1 or _went_on(episode):
        return [found]
    owner = {
        one.record.rank: cause
        for cause, group in zip(causes, groups.values(), strict=True)
        for one in group
    }
    split = []
    for cause in sorted(causes, key=lambda one: one is not main):
        own = [one for one in episode.records if owner.get(one.record.rank, main) is cause]
        split.append(cause_finding(cause, replace(episode, records=own), log, context))
    return split


def _is_diagnosis(one: Finding) -> bool:
    """Return whether a finding rests on a tool's description of the machine alone."""
    records = [parse_line(line.text) for line in one.evidence]
    return bool(records) and all(record and record.what == "diagnosis" for record in records)


def _keep_unread(log: TrainingLog, silent: list[Episode]) -> None:
    """Keep serious lines about which there is no finding.

    Args:
        silent: episodes that ended without progress, and about which there is nothing to say.
    """
    unread = [one for episode in silent for one in episode.records if _is_serious(one)]
    last = log.episodes[-1] if log.episodes else None
    if log.success is not None:
        return
    if last is None or last.recovered or (silent and silent[-1] is last):
        if log.unread and not unread and (warning := failed_nccl_call(log.unread[0], log)):
            log.sources[0].unread.job.add(warning)
        unread += log.unread
    for one in unread:
        log.sources[0].unread.job.add(one.evidence())


def _is_serious(one: LogRecord) -> bool:
    """Return whether a record is an error of CUDA or a serious warning of NCCL."""
    if one.what == "ib_async":
        return False  # an error of a port has a finding; its other events are no trouble
    return one.what == "cuda_error" or "NCCL WARN" in one.record.text


def _went_on(episode: Episode) -> bool:
    """Return whether the job stepped on after the trouble, in the same attempt.

    Steps after a launcher's report of a failure were only printed late: standard output is
    buffered, or two files were joined.
    """
    if not episode.recovered or episode.restarted or episode.of("elastic_exit"):
        return False
    return not (episode.of("task_exit") and any(tier(one) == 2 for one in episode.records))


def _analyze_episode(
    episode: Episode,
    trouble: list[LogRecord],
    log: TrainingLog,
    context: Context,
    host: list[Finding],
) -> Finding | None:
    causes = [one for one in trouble if tier(one) > 0]
    if planned := find_planned_stop(episode, causes, trouble, log, context):
        unsaved = [one for one in causes if _is_unsaved(one)]
        return cause_finding(first_cause(unsaved), episode, log, context) if unsaved else planned
    if not trouble:
        return None
    if set(episode.counts) == {"store_lost", "rendezvous_end"}:
        why = "No rank failed. The launcher that hosts the store ended before the others."
        lines = [one.evidence() for one in episode.of("rendezvous_end")]
        return finding("job.planned_stop", context.job_subject, why, evidence=lines)
    if _went_on(episode):
        return _survived(episode, trouble, log, context)
    if host:
        return _with_victims(max(host, key=lambda one: one.severity), [episode], log, context)
    found = _analyze_failure(episode, trouble, causes, log, context)
    return _by_setup(found, episode, log, context) or (
        found and _with_reason(found, episode, context)
    )


def _is_of_a_line(found: Finding, context: Context) -> bool:
    """Return whether the entry of one line explains a finding."""
    entry = context.messages.named(found.data.message) if found.data.message else None
    return entry is not None and entry.log != "outcome"


def _by_setup(
    found: Finding | None, episode: Episode, log: TrainingLog, context: Context
) -> Finding | None:
    """Return what a message means before any step, unless the log shows a cause or a part."""
    entries = [
        (one, entry)
        for one in episode.records
        if (entry := one.record.entry) is not None and entry.before_steps
    ]
    if not entries or log.figures.has_steps():
        return None
    if found is not None and not found.is_vague:
        is_open = found.culprit == "none" and found.fault != "job.hang"
        is_of_start = found.fault == "job.start_failed" and not _is_of_a_line(found, context)
        if not (is_open or is_of_start):
            return None
    one, entry = min(entries, key=lambda each: each[1].is_general)
    if found is not None and _is_own_failure(found) and is_before(_first(found, episode), one):
        return None  # the others wait in vain for a rank that has failed
    lines = [other.evidence() for other, same in entries if same is entry]
    return entry_finding(one, entry, place(one, episode, log, context), lines)


def _is_own_failure(found: Finding) -> bool:
    """Return whether a rank has met an error of its program, its hardware or its storage."""
    if found.fault.startswith(("link.", "nic.")):
        return not found.is_vague
    is_own = found.fault.startswith(("job.app_error", "gpu.", "storage."))
    return is_own and bool(found.data.message)


def _with_reason(found: Finding, episode: Episode, context: Context) -> Finding:
    """Put NCCL's own reason first, where no entry knows it and the finding names no cause."""
    has_entry = _is_of_a_line(found, context)
    if not (found.is_vague or (found.fault == "job.start_failed" and not has_entry)):
        return found
    reasons = _first_warnings(episode) + episode.of("reason")
    if not reasons:
        is_of_nccl = any(not _OF_A_PEER.search(one.record.text) for one in episode.of("nccl_error"))
        is_asked = has_entry or found.data.message in (_CUDA_ERROR, _HIP_ERROR)
        needs_log = is_of_nccl and found.fault == "job.rank_exit" and not is_asked
        return replace(found, next_steps=(_ASK_NCCL, *found.next_steps)) if needs_log else found
    reason = reasons[0]
    # PyTorch prints NCCL's reason below its own exception, which says nothing more.
    first = _first(found, episode)
    is_wrapper = first.what == "exception" and "NCCL error" in first.record.text
    evidence = tuple(dict.fromkeys((reason.evidence(), *found.evidence)))
    if has_entry and not is_wrapper:
        said = f"{found.explanation} Before that, NCCL warned: {own_words(reason)}."
        is_earlier = is_before(reason, first)
        return replace(found, explanation=said, evidence=evidence) if is_earlier else found
    headline = "NCCL gives a reason that Outrider does not know"
    unknown = finding(
        found.fault if is_wrapper or found.fault == "job.start_failed" else "job.rank_exit",
        found.subject,
        f"{headline}. Its own words: {own_words(reason)}.",
        evidence=evidence,
        culprit="none",
        response="page",
        repair="investigate",
        layers=found.layers,
        decisive=False,
        next_steps=("Look that message up; NCCL_DEBUG=INFO shows what led to it.",),
    )
    return replace(unknown, headline=headline)


def _first_warnings(episode: Episode) -> list[LogRecord]:
    """Return NCCL's unknown warnings, except those after a known failure of their process."""
    failed = set()
    first = []
    for one in episode.of("nccl_warn", "peer_connect", *_HARD_NETWORK):
        process = (one.file, one.record.node, one.record.pid, one.record.rank)
        if one.what != "nccl_warn":
            failed.add(process)
        elif process not in failed:
            first.append(one)
    return first


def _first(found: Finding, episode: Episode) -> LogRecord:
    """Return the record that a finding quotes first."""
    quoted = (one for one in episode.records if one.evidence() in found.evidence[:1])
    return next(quoted, episode.records[0])


def _is_unsaved(one: LogRecord) -> bool:
    """Return whether a snapshot could not be written.

    An order to stop excuses much, but not the loss of the last state.
    """
    full = any(word in (one.details.errno or "") for word in ("space left", "quota"))
    return one.what == "checkpoint_failed" or (one.what in ("storage_error", "exception") and full)


def _is_trouble(one: LogRecord) -> bool:
    """Return whether a record is a sign of failure.

    Orders to stop, and ports that come back, are not.
    """
    if one.what in PLANS:
        return one.details.kind in ("node_failure", "oom")
    if one.what == "exception" and one.details.kind == "user":
        return False
    if one.what == "ib_async":
        return "active" not in (one.details.event or "")
    return one.what not in (
        "stepd_terminated",
        "launcher_end",
        "rendezvous_end",
        "elastic_restart",
        "elastic_membership",
        "elastic_root",
        "elastic_closing",
        "process_place",
        *FRAMES,
        "diagnosis",
        "reason",
    )


def _survived(
    episode: Episode, trouble: list[LogRecord], log: TrainingLog, context: Context
) -> Finding | None:
    """Return findings about trouble after which the job went on.

    A link may need a look, all else is only recorded.
    """
    network = find_recovered_errors(episode, log, context)
    if network:
        return network[0]
    causes = [one for one in trouble if tier(one) > 1]
    if not causes:
        return None
    cause = cause_finding(first_cause(causes), episode, log, context)
    why = f"{cause.explanation} The job went on all the same."
    if cause.fault in ("storage.full", "job.snapshot_failed"):  # the next save fails too
        return replace(cause, response="page", explanation=why)
    if _ends_its_process(first_cause(causes)) and log.ends_soon_after(episode):
        late = "No process survives that, so the last steps were printed late or by another one."
        return replace(cause, explanation=f"{cause.explanation} {late}")
    if cause.culprit in _PARTS and cause.fault.startswith("gpu.") and cause.fault != "gpu.missing":
        return replace(cause, response="page", explanation=why)  # it needs a reset all the same
    if cause.is_vague or cause.fault == "gpu.missing":  # libraries try things, and log errors
        why = "A rank printed an error, and the job went on."
        return replace(cause, response="ignore", state="resolved", explanation=why)
    is_noise = log.has_ended_well() or all(_WARNING.search(one.record.text) for one in causes)
    if (is_noise or episode.is_of_preparation()) and cause.culprit not in (*_PARTS, "storage"):
        return replace(cause, response="ignore", state="resolved", explanation=why)
    return replace(cause, response="watch", state="resolved", explanation=why)


def _ends_its_process(one: LogRecord) -> bool:
    """Return whether a record is a crash, or an error after which a GPU's context is lost."""
    return one.what == "segfault" or _CONTEXT_LOST.search(one.record.text) is not None


def _analyze_failure(
    episode: Episode,
    trouble: list[LogRecord],
    causes: list[LogRecord],
    log: TrainingLog,
    context: Context,
) -> Finding | None:
    """Return a finding about what ended the job.

    First a cause that a rank names, then a collective that one rank missed, then the transport.
    """
    waits = [one for one in trouble if one.what in _WAITS]
    sure = [one for one in causes if tier(one) == 2]
    strong = [one for one in causes if tier(one) == 2 or is_crash(one)]
    roots = [one for one in strong if is_root(one, waits, episode, log, context)]
    network = [one for one in trouble if one.what in _HARD_NETWORK]
    if roots:
        cause = first_cause(roots)
        if (
            not network
            or is_before(cause, network[0])
            or _is_unordered(cause, network[0])
            or _is_blamed(cause, network[0], episode, log, context)
        ):
            return cause_finding(cause, episode, log, context)
        later = [one for one in roots if _is_blamed(one, network[0], episode, log, context)]
        if later:
            return cause_finding(first_cause(later), episode, log, context)
    hang = find_hang(episode, log, context)
    transport = (
        find_network_fault(episode, log, context)
        if any(one.what in NETWORK_KINDS for one in trouble)
        else None
    )
    broken = transport is not None and transport.fault not in ("job.rank_exit", "node.lost")
    if hang is not None and not (broken and hang.fault == "job.hang" and hang.subject.rank is None):
        return hang
    # The launcher names the process to which the others lost their connection.
    signalled = [one for one in causes if exit_code(one) in (-9, 137) or is_crash(one)]
    if transport is not None and transport.fault == "job.rank_exit" and signalled and not sure:
        return cause_finding(first_cause(signalled), episode, log, context)
    if transport is not None and (broken or not sure):
        return transport
    # A launcher's report of exit code 1 says less than the error before it.
    is_plain_exit = not sure and all(exit_code(one) == 1 for one in causes)
    if is_plain_exit and (setup := _failed_setup(episode, log, context)):
        return setup
    of_cuda = [one.evidence() for one in episode.of("nccl_error") if one.details.code in _OF_CUDA]
    if is_plain_exit and of_cuda and transport is None:
        return outcome_finding(_runtime_error(episode), context.job_subject, of_cuda, context)
    if sure or causes:
        return cause_finding(first_cause(sure or causes), episode, log, context)
    if transport is not None:
        return transport
    return _stall(episode, log, context) or _teardown_only(episode, trouble, log, context)


def _runtime_error(episode: Episode) -> str:
    """Return the outcome for an `unhandled cuda error`; RCCL uses these words for HIP, too."""
    said = episode.of("nccl_error", "nccl_warn")
    return _HIP_ERROR if any(_OF_AMD.search(one.record.text) for one in said) else _CUDA_ERROR


def _is_unordered(one: LogRecord, other: LogRecord) -> bool:
    """Return whether nothing shows which of two records came first."""
    return one.file != other.file and None in (one.stamp, other.stamp)


def _failed_setup(episode: Episode, log: TrainingLog, context: Context) -> Finding | None:
    """Find a job without any step whose transport could not be set up, or was used wrongly."""
    for one in episode.of("nccl_error"):
        if str(one.details.code).startswith("Invalid"):
            lines = [one.evidence()]
            return outcome_finding("nccl_refused_call", context.job_subject, lines, context)
    failed = episode.of(
        "ib_call", "peer_connect", "store_unreachable", "store_timeout", "init_store_error"
    )
    if episode.of("starting_frame", "connecting_frame"):
        failed += episode.of("nccl_error", "exception", "store_lost")
    elif not episode.of("teardown"):
        failed += [one for one in episode.of("nccl_error") if one.details.code in _SYSTEM_ERROR]
        failed += [one for one in episode.of("nccl_error") if _is_internal_of_setup(one, episode)]
    if not failed or log.figures.has_steps():
        return None
    evidence = [one.evidence() for one in failed[:8]]
    of_nccl = episode.of("nccl_error")
    if failed[0].what == "nccl_error" or (of_nccl and failed[0].what == "exception"):
        said = f" Its own words: {own_words(of_nccl[0])}."
        is_of_cuda = of_nccl[0].details.code in _OF_CUDA
        name = _runtime_error(episode) if is_of_cuda else "nccl_failed_without_reason"
        return outcome_finding(name, context.job_subject, evidence, context, said)
    return start_finding(failed[0], context.job_subject, evidence, context)


def _is_internal_of_setup(one: LogRecord, episode: Episode) -> bool:
    """Return whether NCCL has met an internal error, and gives no reason such as a lost peer."""
    is_of_test = "NCCL failure " in one.record.text
    return one.details.code == "internal" and (is_of_test or not episode.of("nccl_warn"))


def _is_blamed(
    cause: LogRecord, first: LogRecord, episode: Episode, log: TrainingLog, context: Context
) -> bool:
    """Return whether a cause is on the node that the others complain about.

    It was only printed late.
    """
    where = place(cause, episode, log, context).node
    if where is None or (
        cause.stamp is not None
        and first.stamp is not None
        and cause.stamp - first.stamp > LATE_SECONDS
    ):
        return False
    named = [one for one in complaints(episode, log, context) if one.remote]
    return bool(named) and sum(one.remote == where for one in named) * 2 > len(named)


def _with_victims(
    broken: Finding, episodes: list[Episode], log: TrainingLog, context: Context
) -> Finding:
    """Add what the ranks print to the kernel's finding that explains it.

    Their lines may name the rank that was hit.
    """
    if not episodes:
        return broken
    subject = context.job_subject | broken.subject
    trouble = [one for episode in episodes for one in episode.records if _is_trouble(one)]
    if subject.rank is None:
        subject = context.rank_subject(_rank_hit(broken, episodes, log, context)) | subject
    return replace(
        broken,
        subject=subject,
        evidence=broken.evidence + tuple(one.evidence() for one in trouble[:6]),
        layers=tuple(dict.fromkeys((*broken.layers, "application"))),
        explanation=f"{broken.explanation.rstrip('.')}. What the ranks print follows from it.",
    )


def _rank_hit(
    broken: Finding, episodes: list[Episode], log: TrainingLog, context: Context
) -> int | None:
    """Return the rank that a broken part hit.

    It is on the broken node, and the others wait for it or the kernel names its process.
    """
    node = broken.subject.node
    pids = {int(pid) for line in broken.evidence for pid in _PID.findall(line.text)}
    for episode in episodes:
        exits = episode.of("elastic_exit")
        hit = [one for one in exits if one.record.pid in pids]
        crashed = [one for one in exits if is_crash(one)]
        if not hit and broken.fault == "job.app_error" and len(crashed) == 1:
            hit = crashed  # the kernel names the thread that crashed, the launcher its process
        for one in hit:
            rank = place(one, episode, log, context).rank
            if rank is None and one.record.local_rank is not None:
                rank = context.rank_at(node, one.record.local_rank)
            if rank is not None:
                return rank
        hang = find_hang(episode, log, context)
        if hang is not None and node is not None and hang.subject.node == node:
            return hang.subject.rank
    return None


def _stall(episode: Episode, log: TrainingLog, context: Context) -> Finding | None:
    """Find data loaders that keep the job waiting, if there is no other fault."""
    stalls = episode.of("loader_stall")
    if not stalls or max(one.details.seconds or 0.0 for one in stalls) < STALL_SECONDS:
        return None
    ranks = sorted({one.record.rank for one in stalls if one.record.rank is not None})
    subject = context.rank_subject(ranks[0] if len(ranks) == 1 else None)
    nodes = {context.ranks[rank][0] for rank in ranks if rank in context.ranks}
    several = len(ranks) > 1 and len(nodes) != 1
    return finding(
        "job.dataloader_stall",
        subject,
        "Data do not arrive"
        + (" on several nodes: what they share is the storage." if several else " at this rank."),
        evidence=[one.evidence() for one in stalls],
        culprit="storage" if several else "data",
        repair="fix_storage" if several else "fix_data",
    )


def _teardown_only(
    episode: Episode, trouble: list[LogRecord], log: TrainingLog, context: Context
) -> Finding | None:
    """Analyze a log that has only consequences."""
    fatal = [
        one
        for one in trouble
        if one.what
        in (
            "teardown",
            "nccl_error",
            "store_lost",
            "store_unreachable",
            "init_store_error",
            "exception",
            "monitor_timeout",
            "abort",
        )
    ]
    aborts = [one for one in trouble if one.what in _EXITS and exit_code(one) in (-6, 134)]
    if all(one.details.type == "ChildFailedError" for one in fatal):
        fatal = aborts + fatal
    fatal = fatal or [one for one in trouble if one.what == "ib_completion"]
    if not fatal:
        return None
    first = fatal[0]
    evidence = [one.evidence() for one in fatal[:8]]
    # A launcher that cannot close its rendezvous has lost the store before its own exception.
    is_of_store = any(
        one.order < first.order and "ConnectionError" in one.record.text
        for one in episode.of("rendezvous_end")
    )
    if is_of_store or first.what in ("store_lost", "store_unreachable", "init_store_error"):
        return outcome_finding("store_lost", context.rank_subject(0), evidence, context)
    subject = context.rank_subject(None)
    if first.what in (*_EXITS, "abort"):
        aborted = outcome_finding("rank_aborted", subject, evidence, context)
        return with_last_words(aborted, first, log)
    why = "The job broke down, but only consequences are in this log"
    if first.what == "ib_completion":
        why += ": RDMA requests failed because their connection had broken, here or at the peer."
    elif first.what == "teardown" or _OF_A_PEER.search(first.record.text):
        why += "."
    else:
        why = f"The job broke down, and no known line says why. First error: {own_words(first)}."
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


def _without_echo(found: list[Finding], figures: list[Finding]) -> list[Finding]:
    """Drop crashes and hangs that follow from a NaN."""
    if any(one.fault in ("job.loss_nan", "gpu.sdc") and one.severity >= 2 for one in figures):
        return [
            one
            for one in found
            if one.fault not in ("job.loss_nan", "job.app_error", "job.hang", "job.rank_exit")
        ]
    return found


def _loudest(found: list[Finding]) -> list[Finding]:
    """Drop healed findings next to one that needs an operator."""
    loud = any(one.severity >= RESPONSES.index("page") for one in found)
    return [
        one
        for one in found
        if not (
            loud
            and one.response == "watch"
            and (one.state == "resolved" or one.fault.startswith("job"))
        )
    ]


def _joined(found: list[Finding]) -> list[Finding]:
    """Join the findings of one fault and subject, however many episodes it caused."""
    joined: dict[tuple[str, str, Subject], Finding] = {}
    for one in found:
        key = (one.fault, one.culprit, one.subject)
        before = joined.get(key)
        if before is None:
            joined[key] = one
        elif one.severity > before.severity or (
            one.severity == before.severity and one.state == "open"
        ):
            joined[key] = replace(one, evidence=before.evidence + one.evidence)
        else:
            joined[key] = replace(before, evidence=before.evidence + one.evidence)
    return list(joined.values())


#: Characters of a message that show whether it is the copy of another.
_SAME_CHARS: Final = 48


def kernel_findings(log: TrainingLog, context: Context) -> list[Finding]:
    """Return the findings about the kernel lines of each node."""
    nodes: dict[str | None, list[tuple[int, str | None, str]]] = defaultdict(list)
    by_kernel = [text for _, _, _, text in log.kernel if not text.startswith(AS_KERNEL)]
    known = {text[at : at + _SAME_CHARS] for text in by_kernel if (at := text.find("NVRM: ")) >= 0}
    for line, file, node, text in log.kernel:
        if text.startswith(AS_KERNEL) and text.removeprefix(AS_KERNEL)[:_SAME_CHARS] in known:
            continue  # a program quotes a line that the log has from the kernel itself
        nodes[node].append((line, file, text))
    found = []
    if len(nodes) == 1 and log.machines.names(next(iter(nodes))):
        nodes = {None: nodes.popitem()[1]}  # one prompt may be a container's
    for node, lines in nodes.items():
        source = KernelLines(lines)
        source.note = log.sources[0].note
        analyze = analyzer_of("kmsg")
        site = replace(context, node=node or context.node)
        found += [source.moved(one) for one in analyze([source], site)]  # type: ignore[list-item]
        unread = source.unread.machine
        all_unread = log.sources[0].unread.machine
        for line_unread in unread.first:
            all_unread.add(source.moved_line(line_unread))
        all_unread.count += unread.count - len(unread.first)
    kept = [line for lines in nodes.values() for line in lines]
    copied = [number for number, _, text in kept if text.startswith(AS_KERNEL)]
    if copied and found:
        first = log.sources[0]
        why = "reads as the kernel's, but does not say who wrote it"
        first.note(f"{first.name}: line {copied[0]} {why}")
    return [one for one in found if one.severity >= 1]
