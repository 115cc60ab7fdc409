"""Analyze collectives that timed out: which rank blocked them, and why.

Ranks that log a time-out were waiting; the suspect is the rank that never joined. `detectors.core`
identifies it from the sequence numbers that the watchdogs print. Desync reports and a rank's own
lines exist only in logs, so they are evaluated here.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mode
from typing import Final, cast

from detectors.core.rules.analysis.collective_waits import (
    CollectiveWait,
    Head,
    find_waits,
    head_of,
    read_records,
    timeout_record,
)
from detectors.core.rules.analysis.common_cause import most_reported
from detectors.inspect.context import Context, InventoryPart
from detectors.inspect.findings import EvidenceLine, Finding, finding, list_ranks, undecided
from detectors.inspect.train_log.causes import outcome_finding, start_finding
from detectors.inspect.train_log.records import (
    WAITS,
    ErrorEpisode,
    LogRecord,
    TrainingLog,
    last_lines,
)
from outrider.catalogue import Culprit, Repair
from outrider.parsers.training.nccl_rules import IB_STATUS, LOCAL_PROTECTION, RETRIES_EXCEEDED
from outrider.parsers.training.scanner import to_signal
from outrider.signals import (
    CollectiveTimeoutPayload,
    FlightRecordPayload,
    GroupRecord,
    Subject,
    validate,
)

#: More suspects than this part of the ranks are no odd ones.
SUSPECTS_PART_MAX: Final = 0.34
#: Ranks that printed no time-out are suspects where at least this part of all did.
PRINTED_PART_MIN: Final = 0.6
#: Reasons in a rank's own lines: words -> (fault, culprit, repair, reason). The first that fits.
_REASONS: Final[tuple[tuple[re.Pattern[str], str, Culprit, Repair, str], ...]] = tuple(
    (re.compile(words, re.IGNORECASE), fault, cast(Culprit, culprit), cast(Repair, repair), why)
    for words, fault, culprit, repair, why in (
        (
            r"\b(?:data ?)?loader\b|\bprefetch|\bdataset\b|\bshard\b"
            r"|\bbatch\b.{0,40}\b(?:not ready|wait|block|missing|late)",
            "job.dataloader_stall",
            "data",
            "fix_data",
            "its data loader does not deliver",
        ),
        (
            r"\bcheckpoint|\bckpt\b|\bsnapshot\b|\bfsync",
            "storage.hang",
            "storage",
            "fix_storage",
            "it is still writing a snapshot",
        ),
        (
            r"\bnfs\b|\blustre\b|\bmount\b|read timed out|\bi/o\b",
            "storage.hang",
            "storage",
            "fix_storage",
            "its storage does not answer",
        ),
        (
            r"compil|inductor|triton|autotun|cache miss",
            "job.hang",
            "app",
            "fix_app",
            "it is still compiling",
        ),
        (
            r"\beval|\bvalidat|\bgenerat(?:e|ing)",
            "job.hang",
            "app",
            "fix_app",
            "it is in another part of the program",
        ),
        (
            r"\bnvml\b|\bxid\b|\becc\b|\bcuda\w* (?:error|hang|stuck|retry|block)"
            r"|\bgpu\b.{0,40}(?:hang|hung|stuck|lost|not respond)",
            "gpu.driver_hang",
            "gpu",
            "reboot_node",
            "its GPU or driver does not answer",
        ),
        (r"\bgarbage\b|\bgc\b", "job.hang", "app", "fix_app", "it collects garbage"),
        (
            r"\b(?:waiting|blocked|retry\w*)\b.{0,60}\b(?:lock|http|socket|service|wandb|upload)",
            "job.hang",
            "app",
            "fix_app",
            "it waits for something else",
        ),
    )
)
#: Kinds that a rank prints which waited in vain, or which reports how far it is.
_TIMEOUTS: Final = WAITS | {"dump_signal"}
#: Kinds by which a desync report names ranks, the surest first, and how it names them.
_REPORTS: Final = (
    (
        ("desync_missing", "barrier_missing", "desync_never"),
        "the desync report names it as the one that did not join",
    ),
    (("desync_unfinished",), "the desync report names it as the one that did not finish"),
)
_CHECK_INTERFACE: Final = (
    "If nothing failed there and the job has never run, name the interface that all machines share "
    "in NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME, and check the firewall."
)
_COMPLETED_LESS: Final = "it completed fewer collectives than the others"


def find_hang(episode: ErrorEpisode, log: TrainingLog, context: Context) -> Finding | None:
    """Return the finding about a collective that did not end; None if nothing timed out."""
    waits = episode.of(*_TIMEOUTS)
    reports = episode.of(*(kind for kinds, _ in _REPORTS for kind in kinds))
    mismatch = episode.of("collective_mismatch")
    stuck = episode.of(
        "section_timeout", "watchdog_stuck", "gil_hang", "elastic_stuck", "monitor_timeout"
    )
    if not waits and not reports and not stuck and not mismatch:
        return None
    head = head_of(_collective_waits(waits, log, context))
    if mismatch or (head is not None and head.desync):
        return _desync(head, waits, mismatch, context)
    suspects, how = _suspects(episode, reports, stuck, head, waits, log, context)
    evidence = [event.evidence() for event in reports[:4]] + [
        event.evidence() for event in waits[:6]
    ]
    if not suspects:
        if not evidence and (blocked := episode.of("watchdog_stuck")):
            quoted = [event.evidence() for event in blocked[:4]]
            return outcome_finding("watchdog_blocked", context.job_subject, quoted, context)
        return _no_suspect(
            waits, evidence or [event.evidence() for event in stuck[:4]], log, context
        )
    lines = [*episode.records, *episode.progress]
    own = [
        event.evidence()
        for event in lines
        if event.record.rank in suspects and event.kind not in _TIMEOUTS
    ]
    if _reason(own) is None and waits:
        own += last_lines(log, suspects[0], waits[0])
    return _blame(suspects, how, evidence, own, context)


def _collective_waits(
    waits: list[LogRecord], log: TrainingLog, context: Context
) -> list[CollectiveWait]:
    """Return who waits for whom, by what the ranks' watchdogs print."""
    records: dict[int, dict[str, GroupRecord]] = {}
    for event in waits:
        rank = event.record.rank
        if rank is None:
            continue
        rank_groups = records.setdefault(rank, {})
        signal = to_signal(event.record, 0.0)
        payload = None if signal is None else validate(signal)[1]
        reported: dict[str, GroupRecord] = {}
        if isinstance(payload, FlightRecordPayload):
            reported = payload.groups
        elif isinstance(payload, CollectiveTimeoutPayload):
            reported = timeout_record(payload)
        for name, record in reported.items():
            rank_groups[name] = rank_groups[name] | record if name in rank_groups else record
    progress = read_records(records)
    names = {name for rank_groups in progress.values() for name in rank_groups}
    # A log does not show who is in a group: only those that print are known.
    groups = {
        name: [[rank for rank, rank_groups in progress.items() if name in rank_groups]]
        for name in names
    }
    found = find_waits(progress, groups, len(progress))
    printed = set(records)
    ranks = log.members(printed, context)
    silent = sorted(ranks - printed)
    if silent and len(printed) >= len(ranks) * PRINTED_PART_MIN:
        waiting = tuple(sorted(printed))
        found.append(
            CollectiveWait(group="the job", number=0, op="", waiting=waiting, unknown=tuple(silent))
        )
    return found


def _reason(own: list[EvidenceLine]) -> tuple[str, Culprit, Repair, str] | None:
    """Return why a rank did not come, by its own lines; the last ones count most."""
    for line in reversed(own):
        for words, fault, culprit, repair, why in _REASONS:
            if words.search(line.text):
                return fault, culprit, repair, why
    return None


def _suspects(
    episode: ErrorEpisode,
    reports: list[LogRecord],
    stuck: list[LogRecord],
    head: Head | None,
    waits: list[LogRecord],
    log: TrainingLog,
    context: Context,
) -> tuple[list[int], str]:
    """Return the odd ranks and how they are known, the surest source first."""
    for kinds, how in _REPORTS:
        ranks = sorted(
            {rank for event in reports if event.kind in kinds for rank in event.details.ranks}
        )
        if ranks and _are_few(ranks, log, context):
            return ranks, how
    if head is not None and not head.missing and _are_few(list(head.ranks), log, context):
        return list(head.ranks), "it enqueued less than the others, which wait for it"
    if (behind := _lagging_ranks(waits)) and _are_few(behind, log, context):
        return behind, _COMPLETED_LESS
    own = sorted({event.record.rank for event in stuck if event.record.rank is not None})
    if own and _are_few(own, log, context):
        return own, "its own watchdog reports that it is stuck"
    slow = sorted(
        {event.record.rank for event in episode.of("loader_stall") if event.record.rank is not None}
    )
    waiting = {event.record.rank for event in waits}
    if slow and (len(slow) <= 2 or (waiting and not waiting & set(slow))):
        return slow, "its own lines say that it waits for data"
    if (
        head is not None
        and head.missing
        and 1 in (len(head.ranks), len(context.nodes_of(head.ranks)))
    ):
        return list(head.ranks), "it alone printed no time-out"
    return [], ""


def _lagging_ranks(waits: list[LogRecord]) -> list[int]:
    """Return the ranks that timed out in an earlier collective than most of their one group."""
    timed_out = [event for event in waits if event.kind in ("watchdog_timeout", "watchdog_status")]
    if len({event.details.group for event in timed_out} - {None}) > 1 or any(
        event.details.op in ("SEND", "RECV", "COALESCED") for event in timed_out
    ):
        return []  # their numbers cannot be compared
    first: dict[int, int] = {}
    for logged in timed_out:
        completed = logged.details.completed
        number = logged.details.seq if completed is None else completed + 1
        if logged.record.rank is not None and number is not None:
            first.setdefault(logged.record.rank, number)
    if not first:
        return []
    usual, count = Counter(first.values()).most_common(1)[0]
    least = min(first.values())
    is_clear = least < usual and count * 2 > len(first)
    return sorted(rank for rank, number in first.items() if number == least) if is_clear else []


def _are_few(ranks: list[int], log: TrainingLog, context: Context) -> bool:
    known = max(len(context.ranks), len(log.ranks), 4)
    return len(ranks) <= max(1, known * SUSPECTS_PART_MAX)


def _desync(
    head: Head | None, waits: list[LogRecord], mismatch: list[LogRecord], context: Context
) -> Finding:
    """Return the finding about ranks that called different collectives."""
    if head is not None and head.desync:
        ranks = list(head.ranks)
        text = f"{head.text[:1].upper()}{head.text[1:]}: the program's order differs."
        outlier_events = [event for event in waits if event.record.rank in ranks]
        lines = outlier_events[:2] + [event for event in waits if event not in outlier_events][:4]
    else:
        ranks = [event.record.rank for event in mismatch if event.record.rank is not None][:1]
        text = "Ranks called different collectives: the program's order differs."
        lines = mismatch
    return finding(
        "job.desync",
        context.rank_subject(ranks[0] if len(ranks) == 1 else None),
        text,
        evidence=[event.evidence() for event in lines],
        response="page",
    )


def _no_suspect(
    waits: list[LogRecord], evidence: list[EvidenceLine], log: TrainingLog, context: Context
) -> Finding:
    """Return the finding about a collective for which no rank is late."""
    operations = Counter(event.details.op for event in waits if event.details.op)
    is_first = {event.details.seq for event in waits} - {None} == {
        1
    } and not log.metrics.has_steps()
    inside = f" They waited in {operations.most_common(1)[0][0]}." if operations else ""
    printed = {event.record.rank for event in waits if event.record.rank is not None}
    if printed and (silent := log.silent_ranks(printed, context)):
        inside += f" These logs have no time-out of {list_ranks(silent)}."
    name = "first_collective_timed_out" if is_first else "collective_timed_out"
    return outcome_finding(name, context.job_subject, evidence, context, inside)


def _blame(
    suspects: list[int],
    how: str,
    evidence: list[EvidenceLine],
    own: list[EvidenceLine],
    context: Context,
) -> Finding:
    """Return the finding about the odd ranks, with the reason that their own lines give."""
    nodes = context.nodes_of(suspects)
    subject = context.ranks_subject(suspects)
    who = list_ranks(suspects).capitalize()
    lines = own[:6] + evidence
    if (reason := _reason(own)) is not None:
        fault, culprit, repair, why = reason
        if culprit == "data" and len(nodes) > 1:
            # What the loaders of several machines share is the storage.
            culprit = "storage"
            repair = "fix_storage"
        return finding(
            fault,
            subject,
            f"{who} held up the collective ({how}): {why}. The ranks that printed the time-out "
            "only waited.",
            evidence=lines,
            culprit=culprit,
            response="restart",
            repair=repair,
            layers=("communication", "application"),
        )
    where = (
        "its GPU or its links"
        if how == _COMPLETED_LESS
        else "its host or its code, not the network"
    )
    return finding(
        "job.hang",
        subject,
        f"{who} held up the collective ({how}); why is not in this log: {where}.",
        evidence=lines,
        culprit="node" if nodes else "none",
        response="restart",
        layers=("communication",),
        next_steps=("Take that rank's stack (py-spy) and its host's kernel log.",),
    )


#: Step time this many times the usual after a recovery means that the speed did not come back.
SLOWER_RATIO: Final = 1.15
NETWORK_KINDS: Final = (
    "ib_completion",
    "ib_async",
    "ib_call",
    "peer_closed",
    "peer_reset",
    "peer_connect",
    "gloo_closed",
    "local_peer_died",
)
_NEXT: Final = (
    "Look at both ends of the link: port state, symbol and link-error counters, module "
    "temperature.",
    "Reseat or swap cable and module before a part of the machine.",
)


@dataclass(frozen=True, slots=True)
class PeerError:
    """One end reports that it cannot reach another.

    Unknown ends are None; `remote` may be an address without a known name.
    """

    record: LogRecord
    local: str | None
    nic: str | None
    remote: str | None
    remote_nic: str | None
    remote_gid: str | None
    status: int | None

    @property
    def blame(self) -> str | None:
        """Where its work completion status points to; see `IbStatus`."""
        return IB_STATUS[self.status].blame if self.status in IB_STATUS else None


def complaints(episode: ErrorEpisode, log: TrainingLog, context: Context) -> list[PeerError]:
    """Return all complaints about a peer, with names in place of addresses where they are known."""
    found = []
    for event in episode.of(
        "ib_completion", "peer_closed", "peer_reset", "peer_connect", "ib_call", "gloo_closed"
    ):
        peer = event.details.peer
        gid = event.details.remote_gid
        part = _part_at(gid, context)
        remote = part.node or (peer and (log.node_at(peer, context) or peer.partition("<")[0]))
        nic = event.details.nic or _part_at(event.details.local_gid, context).nic
        found.append(
            PeerError(event, event.record.node, nic, remote, part.nic, gid, _status(event))
        )
    return found


def _status(event: LogRecord) -> int | None:
    """Return the work completion status.

    A queue pair that cannot be connected in time counts as a retry that ran out.
    """
    if event.kind == "ib_call" and "imed out" in (event.details.error or ""):
        return RETRIES_EXCEEDED
    return event.details.status


def _part_at(gid: str | None, context: Context) -> InventoryPart:
    """Return the site's network device with this GID, or one without any name."""
    wanted = (gid or "").lower().removeprefix("::ffff:")
    parts = (part for part in context.inventory if part.gid)
    fitting = (part for part in parts if str(part.gid).lower().removeprefix("::ffff:") == wanted)
    return next(fitting, InventoryPart())


def find_recovered_errors(
    episode: ErrorEpisode, log: TrainingLog, context: Context
) -> list[Finding]:
    """Return findings about transport errors that the library survived.

    The link needs a look, the job no restart.
    """
    events = episode.of(
        "ib_completion", "ib_async", "ib_recovery", "ib_call", "peer_reset", "peer_closed"
    )
    serious = [
        event
        for event in events
        if event.kind in ("ib_completion", "ib_recovery") or _is_bad_event(event)
    ]
    if not serious:
        return []
    slower = log.metrics.slowdown()
    degraded = slower is not None and slower >= SLOWER_RATIO
    subject = _local_endpoint(serious, context)
    speed = (
        f" Steps last {slower:.2f} times as long since."
        if degraded and slower
        else " Steps are as fast as before."
        if slower
        else ""
    )
    down = [event for event in events if _is_bad_event(event)]
    up = [
        event
        for event in events
        if event.kind == "ib_async" and "active" in (event.details.event or "")
    ]
    return [
        finding(
            "link.errors",
            subject | context.job_subject,
            "A transport error was survived: the library went on over what is left."
            + speed
            + " A restart would cost more than it saves.",
            evidence=[event.evidence() for event in events],
            culprit="link",
            response="page" if degraded or not (up or slower) or (down and not up) else "watch",
            state="open" if degraded or (down and not up) else "resolved",
            next_steps=_NEXT,
        )
    ]


def _is_bad_event(event: LogRecord) -> bool:
    return event.kind == "ib_async" and any(
        word in (event.details.event or "").lower() for word in ("err", "fatal", "down")
    )


def _local_endpoint(events: list[LogRecord], context: Context) -> Subject:
    """Return the node, device and port that most lines name on their own side."""
    events = [event for event in events if event.details.nic] or events
    node, nic = mode((event.record.node or context.node, event.details.nic) for event in events)
    ports = (event.details.port for event in events if event.details.nic == nic)
    return Subject(node=node, nic=nic, port=next(filter(None, ports), None))


def find_network_fault(episode: ErrorEpisode, log: TrainingLog, context: Context) -> Finding | None:
    """Return the fault of the transport; None: no rank reports errors of the transport."""
    lines = complaints(episode, log, context)
    hard = [complaint for complaint in lines if complaint.blame not in (None, "secondary")]
    # An event that has an entry is about a queue's requests, not about its port.
    events = [
        event for event in episode.of("ib_async") if _is_bad_event(event) and not event.record.entry
    ]
    if {complaint.blame for complaint in hard} == {"code"}:
        return _code_bug(hard, context)
    # A device that may not touch its own memory says nothing about a peer or a link.
    refused = [complaint for complaint in hard if complaint.status == LOCAL_PROTECTION]
    if refused and len(refused) == len(hard) and not events:
        return _refused_memory(refused, context)
    hard = [complaint for complaint in hard if complaint not in refused]
    if lines and not events and _is_starting(episode, hard or lines[:1], log, context):
        evidence = [complaint.record.evidence() for complaint in hard or lines]
        subject = Subject(job=context.job_name, node=lines[0].local)
        return start_finding(lines[0].record, subject, evidence, context)
    if hard or events:
        found = _by_counting(hard, events, context)
        if events or _can_blame(hard, log, context):
            return found
        return _never_worked(found, hard, context)
    mismatch = episode.of("code_mismatch")
    if mismatch:
        return finding(
            "job.desync",
            context.job_subject,
            "Two ranks called different operations or sizes.",
            evidence=[event.evidence() for event in mismatch],
        )
    return _lost_peer(lines, log, context)


def _is_starting(
    episode: ErrorEpisode, hard: list[PeerError], log: TrainingLog, context: Context
) -> bool:
    """Return whether connections failed that never worked, as they do with wrong settings.

    Complaints of several machines about one other do show a part.
    """
    if (
        log.metrics.has_steps()
        or len({complaint.local for complaint in hard}) > 2
        or context.inventory
    ):
        return False
    is_connecting = bool(hard) and all(complaint.record.kind == "ib_call" for complaint in hard)
    return is_connecting or bool(episode.of("connecting_frame"))


def _can_blame(lines: list[PeerError], log: TrainingLog, context: Context) -> bool:
    """Return whether complaints show more than a job with wrong settings would.

    They do after a step, at a site that the context describes, and about more than two paths.
    """
    is_known_site = bool(context.ranks or context.inventory or context.addresses)
    paths = {(complaint.local, complaint.remote) for complaint in lines}
    return log.metrics.has_steps() or is_known_site or len(paths) > 2


def _never_worked(broken: Finding, lines: list[PeerError], context: Context) -> Finding:
    """Blame no part for a path that no line shows at work: wrong settings look the same."""
    peers = ", ".join(sorted({complaint.remote for complaint in lines if complaint.remote}))
    name = "rdma_path_never_worked"
    if all(complaint.status == RETRIES_EXCEEDED for complaint in lines):
        more = f" No acknowledgement came from {peers}." if peers else ""
    else:
        status = next(
            complaint.status for complaint in lines if complaint.status != RETRIES_EXCEEDED
        )
        known = IB_STATUS[status or 0]
        more = f" {known.name}: {known.meaning}."
        if known.blame == "local":
            name = "rdma_device_failed_request"
        elif known.blame == "peer":
            name = "rdma_peer_failed_request"
    found = outcome_finding(name, broken.subject, broken.evidence, context, more)
    return replace(found, fault=broken.fault, layers=broken.layers)


def _refused_memory(lines: list[PeerError], context: Context) -> Finding:
    status = IB_STATUS[LOCAL_PROTECTION]
    return undecided(
        "job.rank_exit",
        Subject(job=context.job_name, node=lines[0].local),
        f"{status.name}: {status.meaning}. A GPU that failed on this node, its driver's "
        "peer-memory module or memory that was freed too early can be the cause; the kernel log "
        "shows which.",
        [complaint.record.evidence() for complaint in lines],
        "Look for Xids of this node's GPUs: dmesg -T | grep -i xid",
    )


def _code_bug(lines: list[PeerError], context: Context) -> Finding:
    status = IB_STATUS[lines[0].status or 0]
    return finding(
        "job.app_error",
        Subject(job=context.job_name, node=lines[0].local),
        f"{status.name}: {status.meaning}. That is no broken link. Mostly memory was "
        "registered wrongly; a process or GPU that fails at one end does it too.",
        evidence=[complaint.record.evidence() for complaint in lines],
        next_steps=(
            "Read the log and the kernel log of the peer, and use one version of NCCL and the same "
            "settings on all nodes.",
            "If the job runs with NCCL_NET_GDR_LEVEL=0, check nvidia-peermem, PCIe ACS and the "
            "IOMMU.",
        ),
    )


def _by_counting(hard: list[PeerError], events: list[LogRecord], context: Context) -> Finding:
    """Return the finding about the end that most complaints share.

    The event of a port decides before all counting.
    """
    evidence = [event.evidence() for event in events] + [
        complaint.record.evidence() for complaint in hard
    ]
    locals_ = Counter((complaint.local, complaint.nic) for complaint in hard)
    remotes = Counter(complaint.remote for complaint in hard if complaint.remote)
    accused = _most_reported(hard)
    stalled = [complaint for complaint in hard if complaint.status == 13]
    if stalled and len(stalled) * 2 > len(hard) and remotes:
        return _stalled_peer(remotes.most_common(1)[0][0], evidence, context)
    if leaf := _common_leaf(hard, context):
        return finding(
            "switch.down",
            Subject(switch=leaf, job=context.job_name),
            f"Ports of several nodes behind {leaf} fail together: the switch.",
            evidence=evidence,
        )
    if events:
        subject = _local_endpoint(events, context)
        why = "Its own port reported an error before the transport gave up."
        if subject.nic is None:  # an NCCL before 2.19 does not name the device
            why = "A port of this node reported an error."
        return _nic(subject, why, evidence, context)
    lines = [complaint for complaint in hard if accused is not None and complaint.remote == accused]
    if len({complaint.local for complaint in lines}) > len(
        {complaint.remote for complaint in hard if complaint.local == accused}
    ):
        return _blamed_peer(str(accused), lines, evidence, context)
    (local, device), _ = locals_.most_common(1)[0]
    if accused is not None and accused == local:
        return _nic(
            Subject(node=local, nic=device),
            f"It cannot reach {len(remotes)} different peers, while others can.",
            evidence,
            context,
        )
    return _nic(
        Subject(node=local, nic=device),
        f"No acknowledgement from {next(iter(remotes), 'its peer')}: the path between the two is "
        "broken; one line does not show which end.",
        evidence,
        context,
        fault="link.errors",
    )


def _nic(
    subject: Subject,
    why: str,
    evidence: Sequence[EvidenceLine],
    context: Context,
    fault: str = "nic.down",
) -> Finding:
    return finding(
        fault,
        subject | context.job_subject,
        f"The job lost its transport. {why}",
        evidence=evidence,
        response="restart",
        repair="check_link",
        next_steps=_NEXT,
    )


def _blamed_peer(
    peer: str, lines: list[PeerError], evidence: Sequence[EvidenceLine], context: Context
) -> Finding:
    """Return the finding about one node that many complain about.

    They lost all its devices (the node is lost), or one of them.
    """
    nics = {
        complaint.remote_nic or complaint.remote_gid
        for complaint in lines
        if complaint.remote_nic or complaint.remote_gid
    }
    named = {complaint.remote_nic for complaint in lines if complaint.remote_nic}
    is_node = peer in context.nodes or not _is_address(peer)
    subject = Subject(node=peer if is_node else None, job=context.job_name)
    who = len({complaint.local for complaint in lines})
    if len(nics) == 1 and len(named) == 1 and len(lines) >= 2:
        return finding(
            "nic.down",
            subject | Subject(nic=named.pop()),
            f"{who} nodes lost one device of {peer}: its port or cable.",
            evidence=evidence,
            next_steps=_NEXT,
        )
    return finding(
        "node.lost",
        subject,
        f"{who} nodes got no acknowledgement from {peer} any more: that host, not the complainers.",
        evidence=evidence,
        layers=("communication",),
        next_steps=(f"Look at {peer}: power, console, kernel log.",),
    )


def _stalled_peer(peer: str, evidence: Sequence[EvidenceLine], context: Context) -> Finding:
    return finding(
        "node.hung",
        Subject(node=None if _is_address(peer) else peer, job=context.job_name),
        f"{peer} answers but posts no buffers (receiver not ready): its host or GPU hangs.",
        evidence=evidence,
        layers=("communication",),
    )


def _common_leaf(hard: list[PeerError], context: Context) -> str | None:
    """Return the leaf switch that all complaining devices share.

    They are on several nodes, and the site has other leaves.
    """
    if len({complaint.local for complaint in hard}) < 2:
        return None
    leaves = {
        context.nics.get(complaint.local or "", {}).get(complaint.nic or "") for complaint in hard
    }
    all_leaves = {leaf for nics in context.nics.values() for leaf in nics.values()}
    remotes = {complaint.remote for complaint in hard}
    return (
        leaves.pop()
        if len(leaves) == 1 and None not in leaves and len(all_leaves) > 1 and len(remotes) > 1
        else None
    )


def _most_reported(lines: list[PeerError]) -> str | None:
    """Return the end that most complaints share; an unnamed complainer is its own machine."""
    return most_reported(
        (complaint.local or "(this machine)", complaint.remote)
        for complaint in lines
        if complaint.remote
    )


def _lost_peer(lines: list[PeerError], log: TrainingLog, context: Context) -> Finding | None:
    """Return the finding about connections that were closed: the peer is dead.

    Survivors that give up look dead too, so the earliest line decides where the complaints do not.
    """
    kinds = ("peer_closed", "peer_reset", "gloo_closed", "peer_connect")
    closed = [
        complaint for complaint in lines if complaint.record.kind in kinds and complaint.remote
    ]
    if not closed:
        return None
    # A rank that cannot connect closes its other connections, and their peers report that.
    if _was_never_open(closed[0]) and not log.metrics.has_steps():
        subject = Subject(job=context.job_name, node=closed[0].local)
        evidence = [complaint.record.evidence() for complaint in closed]
        return start_finding(closed[0].record, subject, evidence, context)
    first = closed[0]
    remotes = {complaint.remote for complaint in closed}
    accused = None if first.record.kind == "gloo_closed" else _most_reported(closed)
    peer = accused if accused in remotes else first.remote
    assert peer is not None
    named = None if _is_address(peer) else peer
    # A closed connection shows only that a process ended there, as it does after its own error.
    is_one_witness = len({complaint.local for complaint in closed}) == 1 and named is None
    is_of_process = len(closed) == 1 or is_one_witness or not _can_blame(closed, log, context)
    sure = (named is not None or len(remotes) == 1) and not (
        is_of_process and first.record.kind != "peer_connect"
    )
    return finding(
        "node.lost" if sure else "job.rank_exit",
        Subject(node=named, job=context.job_name),
        f"The connection to {peer} was lost first; what happened there is not in this log.",
        decisive=False,
        evidence=[complaint.record.evidence() for complaint in closed],
        culprit="node" if sure else "none",
        layers=("communication",),
        repair="investigate",
        next_steps=(
            f"Read the log and the kernel log of {peer}: it failed first.",
            *(() if log.metrics.has_steps() else (_CHECK_INTERFACE,)),
        ),
    )


def _was_never_open(line: PeerError) -> bool:
    """Return whether a connection failed at its start. Some NCCLs see that at the first read."""
    return line.record.kind == "peer_connect" or "Connection refused" in line.record.record.text


def _is_address(text: str) -> bool:
    return text.replace(".", "").isdecimal() or ":" in text
