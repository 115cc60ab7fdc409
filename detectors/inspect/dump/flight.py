"""Analyze the flight recorder dumps of several ranks to find the rank that blocks a collective.

`detectors.core` finds the rank that all others wait for; this module reads the dumps for it as an
agent does, and explains the result. A rank without a dump is missing *data*; it is a suspect only
if every wait chain ends there.
"""

from collections import Counter
from collections.abc import Iterable, Set
from dataclasses import dataclass, replace
from itertools import product
from typing import Final

from detectors.core.rules.analysis.collective_waits import (
    TRANSFER,
    CollectiveCall,
    CollectiveWait,
    GroupProgress,
    Groups,
    Head,
    find_waits,
    head_of,
    progress_of,
    ranks_in_circle,
)
from detectors.inspect.context import Context
from detectors.inspect.findings import EvidenceLine, Finding, finding, list_ranks
from outrider.parsers.dumps.flight import RankDump
from outrider.parsers.dumps.flight_progress import other_end, summarize
from outrider.signals import GroupRecord

#: Ranks without a dump that are at most this part of all may be dead; more are missing data.
MINORITY: Final = 0.34
_NEXT: Final = ("Take that rank's stack (py-spy) and its host's kernel log.",)


@dataclass(frozen=True, slots=True)
class DumpFile:
    """One rank's dump and its location in a file."""

    dump: RankDump
    line: int
    file: str | None


def analyze_flight_records(
    dumps: list[DumpFile], context: Context, damaged: Set[int | None] = frozenset()
) -> list[Finding]:
    """Return one finding about a collective that does not end, or none.

    Args:
        damaged: ranks whose dumps cannot be read; None stands for any rank.
    """
    if context.within_phase:
        return []
    latest, moving = _newest(dumps)
    if not latest:
        return _without_ranks(dumps, context)
    if moving:
        return []
    unread = damaged - latest.keys() | {None for dump_file in dumps if dump_file.dump.rank is None}
    progress, groups = _read_groups(latest)
    waits = find_waits(progress, groups, len(latest))
    head = _past_waiting_ranks(head_of(waits), waits)
    if head is None:
        waits = _without_matched_transfers(waits, latest)
    if not waits:
        return _left_behind(progress, groups, latest, context)
    if unread and (head is None or head.missing):
        silent = tuple(rank for rank in head.ranks if rank not in unread) if head else ()
        if head is None or not silent or None in unread:
            why = "not all dumps could be used"
            return [_unknown_rank(why, _lines((), latest, waits), context)]
        head = replace(head, ranks=silent)
    if head is None:
        return [_all_joined(waits, latest, context)]
    if head.desync:
        return [_desync(head, waits, latest, context)]
    if head.missing:
        return [_without_dump(head, waits, latest, context)]
    found = _blame(head, waits, latest, context)
    members = {rank for instances in groups.values() for ranks in instances for rank in ranks}
    if missing := sorted(members - latest.keys()):
        why = f"{found.explanation} There is no dump of {list_ranks(missing)}."
        found = replace(found, explanation=why)
    return [found]


def _past_waiting_ranks(head: Head | None, waits: list[CollectiveWait]) -> Head | None:
    """Follow the chain to the ranks without a dump, if the late ranks wait for those."""
    if head is None or head.desync or head.missing or head.stuck:
        return head
    late = set(head.ranks)
    own = [wait for wait in waits if wait.unknown and not wait.absent and late & set(wait.waiting)]
    is_waiting = late <= {rank for wait in own for rank in wait.waiting}
    return (head_of(own) if is_waiting else None) or head


def _newest(dumps: Iterable[DumpFile]) -> tuple[dict[int, DumpFile], bool]:
    """Return the newest dump of each rank, and whether a rank moved on.

    A rank that moved on between two of its dumps does not hang.
    """
    latest: dict[int, DumpFile] = {}
    moving = False
    for dump_file in dumps:
        rank = dump_file.dump.rank
        if rank is None:
            continue
        before = latest.get(rank)
        if before is not None:
            moving = moving or any(
                status.completed > before.dump.status[key].completed >= 0
                for key, status in dump_file.dump.status.items()
                if key in before.dump.status
            )
        latest[rank] = dump_file
    return latest, moving


def _read_groups(latest: dict[int, DumpFile]) -> tuple[dict[int, dict[str, GroupProgress]], Groups]:
    """Return how far each rank is in each group, and the members of the groups.

    Groups of one name with other members are other groups.
    """
    names: dict[tuple[str, tuple[int, ...]], str] = {}
    titles: Counter[str] = Counter()
    progress: dict[int, dict[str, GroupProgress]] = {rank: {} for rank in latest}
    for rank, dump_file in sorted(latest.items()):
        dump = dump_file.dump
        records = summarize(dump)
        calls: dict[str, dict[int, CollectiveCall]] = {}
        for call in dump.calls:
            if not call.p2p:
                calls.setdefault(call.group, {})[call.seq] = CollectiveCall(call.op, call.shape)
        for key in sorted(dump.members.keys() | records.keys()):
            members = dump.members.get(key, ())
            name = names.get((key, members))
            if name is None:
                title = dump.names.get(key, key)
                name = f"{title}#{titles[title]}" if titles[title] else title
                names[key, members] = name
                titles[title] += 1
            at = progress_of(records.get(key, GroupRecord()))
            is_final = at.final or at.started >= 0
            progress[rank][name] = at._replace(calls=calls.get(key, {}), final=is_final)
    groups = {name: [members] for (_, members), name in names.items() if members}
    for name in names.values():
        if name not in groups:
            groups[name] = [
                tuple(rank for rank, rank_groups in progress.items() if name in rank_groups)
            ]
    return progress, groups


def _without_matched_transfers(
    waits: list[CollectiveWait], latest: dict[int, DumpFile]
) -> list[CollectiveWait]:
    """Drop the sends and receives whose other end is called too: a running job has those."""
    unfinished = {
        (rank, other_end(call, dump_file.dump.members.get(call.group, ())), "recv" in call.op)
        for rank, dump_file in latest.items()
        for call in dump_file.dump.calls
        if call.p2p and call.state != "completed"
    }
    unmatched = {
        (rank, peer)
        for rank, peer, is_receive in unfinished
        if peer is not None and (peer, rank, not is_receive) not in unfinished
    }
    return [
        wait
        for wait in waits
        if wait.op != TRANSFER
        or any(pair in unmatched for pair in product(wait.waiting, wait.absent + wait.unknown))
    ]


def _operation(wait: CollectiveWait) -> str:
    return f"a {TRANSFER}" if wait.op == TRANSFER else f"{wait.op} {wait.number}"


def _lines(
    ranks: Iterable[int], latest: dict[int, DumpFile], waits: list[CollectiveWait]
) -> list[EvidenceLine]:
    """Return evidence: how far the named ranks are, and who waits for whom."""
    shown = []
    for rank in list(ranks)[:8]:
        if rank in latest:
            newest = latest[rank]
            status = ", ".join(
                f"{newest.dump.names.get(key, key)}: "
                f"enqueued {at.enqueued}, completed {at.completed}"
                for key, at in newest.dump.status.items()
            )
            shown.append(
                EvidenceLine(line=newest.line, text=f"rank {rank}: {status}", file=newest.file)
            )
    for wait in waits[:8]:
        first = next((rank for rank in wait.waiting if rank in latest), None)
        if first is not None:
            for_whom = f" for rank {', '.join(map(str, wait.absent[:8]))}" if wait.absent else ""
            who = ", ".join(map(str, wait.waiting[:16]))
            text = f"group {wait.group}: ranks {who} wait in {_operation(wait)}{for_whom}"
            newest = latest[first]
            shown.append(EvidenceLine(line=newest.line, text=text, file=newest.file))
    return shown


def _blame(
    head: Head, waits: list[CollectiveWait], latest: dict[int, DumpFile], context: Context
) -> Finding:
    """Return the finding about the ranks that all others wait for."""
    direct = [wait for wait in waits if set(wait.absent) & set(head.ranks)]
    direct = [wait for wait in direct if wait.stuck or not head.stuck]
    first = min(direct, key=lambda wait: (len(wait.waiting) + len(wait.absent), wait.group))
    call = f"{_operation(first)} of group {first.group}"
    if head.stuck and all(wait.unfinished for wait in direct):
        seen = (
            f"The GPU of {list_ranks(head.ranks)} stopped before the end of a collective that "
            f"others completed; they wait in {call}."
        )
        text = f"{seen} The cause is that GPU or its links, not the program."
    elif head.stuck:
        seen = text = (
            f"All ranks called {call}, but the GPU of {list_ranks(head.ranks)} does not start "
            "it: what runs before it there does not end."
        )
    else:
        others = len({wait.group for wait in waits}) - 1
        chain = f" {others} other groups wait further down the chain." if others else ""
        seen = (
            f"{list_ranks(head.ranks).capitalize()} never came to {call} and waits for no other: "
            f"the head of the chain.{chain}"
        )
        text = f"{seen} The cause is on its host or in its code, not in the network."
    return finding(
        "job.hang",
        context.ranks_subject(head.ranks),
        text,
        evidence=_lines(
            head.ranks, latest, direct + [wait for wait in waits if wait not in direct]
        ),
        culprit="gpu" if head.stuck else "node",
        response="restart",
        next_steps=_NEXT,
        observed=seen,
    )


def _left_behind(
    progress: dict[int, dict[str, GroupProgress]],
    groups: Groups,
    latest: dict[int, DumpFile],
    context: Context,
) -> list[Finding]:
    """Return the finding about the only GPU that is still in a collective, or none."""
    behind = {
        rank: (name, at.completed + 1, call.op)
        for rank, rank_groups in progress.items()
        for name, at in rank_groups.items()
        if at.final and (call := at.call_at(at.completed + 1))
    }
    if len(behind) != 1:
        return []
    ((rank, (name, number, op)),) = behind.items()
    peers = [progress[group][name] for group in groups[name][0] if name in progress.get(group, {})]
    if all(at.completed < number for at in peers):
        return []
    seen = (
        f"The GPU of rank {rank} has not finished {op} {number} of group {name}, which the "
        "others completed."
    )
    overdue = context.phase_limit is not None and context.phase_elapsed_s is not None
    return [
        finding(
            "job.hang",
            context.rank_subject(rank),
            seen if overdue else f"{seen} A running job looks so for a moment: dump again.",
            evidence=_lines((rank,), latest, []),
            culprit="gpu",
            response="restart" if overdue else "page",
            next_steps=_NEXT,
            observed=seen,
        )
    ]


def _without_ranks(dumps: list[DumpFile], context: Context) -> list[Finding]:
    """Return the finding about unfinished calls in dumps of unknown ranks, or none."""
    lines = [
        EvidenceLine(
            line=dump_file.line, text="has calls that are not completed", file=dump_file.file
        )
        for dump_file in dumps
        if any(call.state != "completed" for call in dump_file.dump.calls)
        or any(at.enqueued > at.completed for at in dump_file.dump.status.values())
    ]
    return [_unknown_rank("the dumps do not name their ranks", lines, context)] if lines else []


def _unknown_rank(why: str, lines: list[EvidenceLine], context: Context) -> Finding:
    return finding(
        "job.hang",
        context.job_subject,
        f"A collective does not end. Which rank holds it up is unknown: {why}.",
        evidence=lines,
        response="page",
        next_steps=("Inspect complete dumps of all ranks, in files named rank_0, rank_1, ..",),
    )


def _without_dump(
    head: Head, waits: list[CollectiveWait], latest: dict[int, DumpFile], context: Context
) -> Finding:
    """Return the finding about ranks that have no dump, where all that have one wait for them."""
    ranks = head.ranks
    total = len({rank for wait in waits for rank in (*wait.waiting, *wait.absent, *wait.unknown)})
    nodes = context.nodes_of(ranks)
    if len(ranks) > max(1, total * MINORITY) and len(nodes) != 1:
        return finding(
            "job.hang",
            context.job_subject,
            f"{len(ranks)} ranks have no dump: that is missing data, not a missing rank. Those "
            "that have one wait for them.",
            evidence=_lines((), latest, waits),
            next_steps=("Collect the other ranks' dumps and inspect all together.",),
        )
    whole_node = len(nodes) == 1 and len(ranks) > 1
    whole_node = whole_node and set(ranks) == set(context.ranks_on(next(iter(nodes))))
    return finding(
        "node.lost" if whole_node else "job.hang",
        context.ranks_subject(ranks),
        f"{list_ranks(ranks).capitalize()} left no dump, and all others wait for it: killed or "
        "frozen, for a killed rank never dumps.",
        evidence=_lines((), latest, waits),
        culprit="node",
        response="restart",
        layers=("communication",),
        next_steps=("Check whether its process and host are alive.",),
    )


def _desync(
    head: Head, waits: list[CollectiveWait], latest: dict[int, DumpFile], context: Context
) -> Finding:
    """Return the finding about ranks that called different collectives."""
    first = next(wait for wait in waits if wait.mismatch)
    alone = len(head.ranks) == 1
    return finding(
        "job.desync",
        context.rank_subject(head.ranks[0] if alone else None),
        f"At number {first.number} of group {first.group} the ranks called different "
        f"{first.mismatch}: the program's order differs between ranks.",
        evidence=_lines(head.ranks or first.waiting[:4], latest, [first]),
        response="page",
        next_steps=("Look for branches that depend on the rank or on data around that call.",),
    )


def _all_joined(
    waits: list[CollectiveWait], latest: dict[int, DumpFile], context: Context
) -> Finding:
    """Return the finding about collectives that no rank is late for."""
    if ranks := ranks_in_circle(waits):
        return finding(
            "job.desync",
            context.rank_subject(ranks[0] if len(ranks) == 1 else None),
            "Groups wait for each other in a circle: ranks call their groups in different orders. "
            f"The job waits for {list_ranks(ranks)}.",
            evidence=_lines(ranks, latest, waits),
            response="page",
        )
    first = min(waits, key=lambda wait: (len(wait.waiting), wait.group))
    return finding(
        "job.hang",
        context.job_subject,
        f"All ranks of group {first.group} joined {_operation(first)} with equal sizes, and "
        "it does not end: transport between them or a GPU, no rank is late.",
        evidence=_lines((), latest, waits),
        response="restart",
        next_steps=("Look at the ports of these nodes and for NCCL WARN lines.",),
    )
