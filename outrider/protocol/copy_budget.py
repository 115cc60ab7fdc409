"""Decide whether a node has memory for more copies of training state.

The agent asks for the copies that it keeps, and a rank for those that no agent keeps. The agent
admits a rank with a claim for the copies that its partner nodes will send. Until those have
arrived, the claim counts as used memory.
"""

import contextlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

#: The unit of `st_blocks`.
_BLOCK_BYTES: Final = 512


class MemoryUse(NamedTuple):
    """The size of copy areas, and the part of it that is not allocated yet."""

    size_bytes: int
    pending_bytes: int


class UserShare(NamedTuple):
    """What one user's copies need, with those in question, and their part of the budget."""

    need_bytes: int
    part: float


def use_of(areas: Iterable[Path]) -> MemoryUse:
    """Return the memory of these files."""
    size = pending = 0
    for path in areas:
        with contextlib.suppress(OSError):
            found = path.lstat()
            size += found.st_size
            pending += max(0, found.st_size - found.st_blocks * _BLOCK_BYTES)
    return MemoryUse(size, pending)


def unused_claims(claims: Iterable[tuple[str, int]], partner_areas: Iterable[Path]) -> int:
    """Return the bytes that jobs have claimed for partners' copies, less those that they hold."""
    left: Counter[str] = Counter()
    for job, size_bytes in claims:
        left[job] += size_bytes
    for path in partner_areas:
        left[unquote(path.name.rsplit(".", 2)[0])] -= use_of([path]).size_bytes
    return (+left).total()


def why_over_budget(
    more_bytes: int,
    use: MemoryUse,
    free_bytes: float,
    budget_bytes: int = 0,
    user: UserShare | None = None,
) -> str:
    """Return why a node cannot admit more copies; empty: it can.

    Args:
        budget_bytes: 0: half of the memory that would be free without any copies.
    """
    need = use.size_bytes + more_bytes
    available = free_bytes + use.size_bytes - use.pending_bytes
    if not budget_bytes:
        limit, name = available / 2, "half of the free memory"
    elif budget_bytes <= available:
        limit, name = budget_bytes, "[agent] copies_budget_bytes"
    else:
        limit, name = available, "the free memory"
    if need > limit:
        return f"no room: the node's copies need {need:,} bytes, over {name} ({limit:,.0f})"
    if user is not None and user.need_bytes > user.part * limit:
        return (
            f"no room: this user's copies need {user.need_bytes:,} bytes, over {user.part:.0%} of"
            f" {name} ({limit:,.0f}); the rest is kept for other users of the node"
        )
    return ""
