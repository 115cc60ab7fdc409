"""Send an in-memory state copy from a replica to the ranks that have lost theirs.

This needs no snapshot, so it works while the shared folder is full. Replicas are known from the
fingerprints that the ranks recorded last (`outrider.snapshots.replicas`).
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

from outrider.sdk.restore.collectives import all_reduce_max, all_reduce_min_max, collective_device
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.replicas import Records

#: Size of one message, bytes. With NCCL, a piece of this size passes through the GPU's memory.
PIECE_BYTES: Final = 64 << 20
_NONE: Final = -1


def state_classes(identity: RankIdentity, held: Records) -> list[int] | None:
    """Return for each slot a number that is equal for replicas; None: it is not known. Collective.

    Args:
        held: this slot's fingerprints in the attempt before.
    """
    step, _ = all_reduce_min_max(max(held, default=_NONE), identity.world)
    own = _NONE
    if step in held:
        own = int.from_bytes(hashlib.blake2s(held[step].encode(), digest_size=7).digest())
    classes = _all_gather(identity, own)
    return None if _NONE in classes else classes


def choose_senders(classes: Sequence[int], has_copy: Sequence[bool]) -> dict[int, int] | None:
    """Return slot without a copy -> the slot that sends it one; None: a state is nowhere. Pure."""
    holders: dict[int, list[int]] = {}
    for slot, state in enumerate(classes):
        if has_copy[slot]:
            holders.setdefault(state, []).append(slot)
    lacking = [slot for slot, has in enumerate(has_copy) if not has]
    if any(classes[slot] not in holders for slot in lacking):
        return None
    # In turns, so that the ranks of a lost node get their states side by side.
    return {
        slot: holders[classes[slot]][turn % len(holders[classes[slot]])]
        for turn, slot in enumerate(lacking)
    }


def share_newest(
    identity: RankIdentity, classes: Sequence[int], copies: Mapping[int, memoryview]
) -> tuple[int, memoryview] | None:
    """Return the newest step of which every state has a copy, and this rank's. Collective.

    Args:
        copies: step -> this rank's own copy.
    """
    _, step = all_reduce_min_max(max(copies, default=_NONE), identity.world)
    while step != _NONE:
        own = copies.get(step)
        lengths = _all_gather(identity, 0 if own is None else own.nbytes)
        senders = choose_senders(classes, [length > 0 for length in lengths])
        if senders is not None:
            return step, _transfer(identity, senders, own, lengths)
        earlier = max((other for other in copies if other < step), default=_NONE)
        _, step = all_reduce_min_max(earlier, identity.world)
    return None


def _transfer(
    identity: RankIdentity, senders: Mapping[int, int], own: memoryview | None, lengths: list[int]
) -> memoryview:
    import torch
    import torch.distributed as dist

    ranks = _all_gather(identity, dist.get_rank())
    device = collective_device()
    if own is not None:
        for slot in (slot for slot, sender in senders.items() if sender == identity.slot):
            for at in range(0, own.nbytes, PIECE_BYTES):
                # Copied, because torch refuses a buffer that is mapped for reading only.
                piece = torch.frombuffer(bytearray(own[at : at + PIECE_BYTES]), dtype=torch.uint8)
                dist.send(piece.to(device), ranks[slot])
        return own
    sender = senders[identity.slot]
    received = bytearray(lengths[sender])
    for piece in torch.frombuffer(received, dtype=torch.uint8).split(PIECE_BYTES):
        staged = piece if device == "cpu" else torch.empty_like(piece, device=device)
        dist.recv(staged, ranks[sender])
        piece.copy_(staged)
    return memoryview(received)


def _all_gather(identity: RankIdentity, own: int) -> list[int]:
    values = [_NONE] * identity.world
    values[identity.slot] = own
    return all_reduce_max(values, identity.world)
