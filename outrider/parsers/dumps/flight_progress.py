"""Summarize a rank's progress in each process group, from its flight recorder dump.

Agents send this to the witnesses, and `outrider inspect` judges saved dumps by it.
"""

from collections import defaultdict
from typing import Final

from outrider.parsers.dumps.flight import RankDump, RecordedCall, Status
from outrider.signals import GroupRecord

#: Peers that are named for one group of one rank; with more, none is.
PEERS_MAX: Final = 16


def summarize(dump: RankDump) -> dict[str, GroupRecord]:
    """Return how far the rank was in each group."""
    calls: dict[str, list[RecordedCall]] = defaultdict(list)
    for call in dump.calls:
        calls[call.group].append(call)
    # Unless TORCH_NCCL_ENABLE_TIMING is set, PyTorch does not record what a device has started.
    is_timed = any(status.started >= 0 for status in dump.status.values()) or any(
        call.state == "started" for call in dump.calls
    )
    has_transfers = any(call.p2p for call in dump.calls)
    return {
        group: _summarize_group(dump, group, calls[group], is_timed, has_transfers)
        for group in dict.fromkeys([*dump.status, *calls])
    }


def _summarize_group(
    dump: RankDump, group: str, calls: list[RecordedCall], is_timed: bool, has_transfers: bool
) -> GroupRecord:
    collectives = [call for call in calls if not call.p2p]
    status = dump.status.get(group)
    if status is None or len(collectives) < len(calls):
        # The status is that of the newest operation, and sends and receives have their own numbers.
        status = Status(enqueued=-1, started=-1, completed=-1)
    enqueued = max([status.enqueued, *(call.seq for call in collectives)])
    completed = max([status.completed, *(c.seq for c in collectives if c.state == "completed")])
    started = max(
        [status.started, completed, *(c.seq for c in collectives if c.state == "started")]
    )
    newest = next((call for call in reversed(collectives) if call.seq == enqueued), None)
    transfers = [call for call in calls if call.p2p and call.state != "completed"]
    members = dump.members.get(group, ())
    # If the rank sends or receives, the status of a group without entries may count that.
    is_known = bool(collectives) or (not calls and (enqueued > completed or not has_transfers))
    return GroupRecord(
        enqueued=enqueued if is_known else None,
        started=(started if is_timed else -1) if is_known else None,
        completed=completed if is_known else None,
        op=newest.op if newest else None,
        shape=newest.shape if newest else None,
        size=len(members) or None,
        first=min(members, default=None),
        on_device=any(call.backend not in ("", "gloo") for call in calls),
        peers=_peers(transfers, members) if transfers else None,
        transferring=any(c.state == "started" for c in transfers) if is_timed else None,
    )


def other_end(transfer: RecordedCall, members: tuple[int, ...]) -> int | None:
    """Return the peer of a send or receive as a rank of the job; None if it is not named."""
    end = transfer.source if "recv" in transfer.op else transfer.target
    return members[end] if end is not None and end < len(members) else end


def _peers(transfers: list[RecordedCall], members: tuple[int, ...]) -> tuple[int, ...]:
    peers = {peer for call in transfers if (peer := other_end(call, members)) is not None}
    return tuple(sorted(peers)) if len(peers) <= PEERS_MAX else ()
