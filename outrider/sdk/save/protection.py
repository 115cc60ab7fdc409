"""Describe what protection a job has, in the log of rank 0 and for `outrider status`."""

import math
import os
from collections.abc import Callable
from typing import Final

from outrider.base.units import size_text
from outrider.sdk.log import NO_SNAPSHOTS, NOT_SAVED_REMEDY, info
from outrider.sdk.save.memory_claims import local_ranks
from outrider.sdk.save.snapshotter import RankContext
from outrider.snapshots.holders import Holders

#: Interval at which the site gets the text again, for witnesses that have restarted.
REPEAT_SECONDS: Final = 300.0
_TO_SNAPSHOT: Final = "the steps since the last snapshot"


def describe_memory(found: Holders, node_state_bytes: int) -> str:
    """Return what the copies need on a node: two of each state that it keeps."""
    partners = bool(found.partner_addresses) + bool(found.second_partner_addresses)
    states = 1 + partners + bool(partners and found.send_every)
    return (
        f"its copies need about {size_text(2 * states * node_state_bytes)} of a node's memory, "
        f"and {size_text(2 * node_state_bytes)} more in a restart"
    )


def describe_losses(found: Holders, *, world: int, node_ranks: int, keeps_copies: bool) -> str:
    """Return the finished steps that a fault costs. A copy may take its interval to be sent."""
    rank = node = _TO_SNAPSHOT
    if world > 1 and not found.copied:
        rank = "no step"
        node = rank if world > node_ranks else node
    elif keeps_copies:
        rank = f"up to {found.every} step{'s' if found.every > 1 else ''}"
        if found.partner_addresses:
            node = f"up to {2 * max(found.every, found.send_every)} steps"
    return f"a lost rank costs {rank}, a lost node {node}"


class ProtectionReport:
    """Reports after the first step, and when the ranks change their plan. For the side thread."""

    def __init__(self, context: RankContext, state_bytes: Callable[[], int]) -> None:
        self._measure = state_bytes
        self._context = context
        self._state_bytes = 0
        self._facts: object = None
        self._lines = ("", "")
        self._sent_t = -math.inf

    def update(self, now: float, why_no_copies: str) -> None:
        """Report what has changed. `why_no_copies`: why copies that it needs are missing."""
        context = self._context
        identity = context.identity
        if identity.rank or context.progress.progress_page.step < 0:
            return
        found = context.holders.found
        why = context.copier.not_saved and f"{context.copier.not_saved}. {NOT_SAVED_REMEDY}"
        if not why and identity.root is None:
            why = identity.root_refused or NO_SNAPSHOTS
        is_compared = identity.world == 1 or found.step >= 0
        if not why and not (is_compared and context.progress.boundary.step >= 0):
            return
        facts = (why, found.step, bool(why_no_copies))
        if facts != self._facts:
            self._facts = facts
            lines = (f"watched, not saved: {why}", "") if why else self._describe(why_no_copies)
            if lines != self._lines:
                self._lines = lines
                self._sent_t = -math.inf
                if not why:  # which has its own warning
                    is_job = "TORCHELASTIC_RUN_ID" in os.environ or "SLURM_PROCID" in os.environ
                    info(f"this job is {lines[0]}", always=is_job)
                    info(lines[1], always=is_job)
        if now - self._sent_t >= REPEAT_SECONDS:
            self._sent_t = now
            context.notify("protection", None, self._lines[0])

    def _describe(self, why_no_copies: str) -> tuple[str, str]:
        identity = self._context.identity
        found = self._context.holders.found
        node_ranks = local_ranks()
        self._state_bytes = self._state_bytes or self._measure()
        saved = f"saved; {describe_memory(found, node_ranks * self._state_bytes)}"
        keeps_copies = bool(identity.agent or identity.copies) and not why_no_copies
        losses = describe_losses(
            found, world=identity.world, node_ranks=node_ranks, keeps_copies=keeps_copies
        )
        return f"{saved}; but {why_no_copies}" if why_no_copies else saved, losses
