"""Report a rank whose state has to be copied after each step, and is not."""

import math
from typing import Final

from outrider.sdk.log import warn_once
from outrider.sdk.save.snapshotter import NotifySnapshot
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.holders import Holders

#: Copies are missing once they have failed for this long, and for this many steps. Less is normal
#: after a restart, while the last attempt's copies are freed, and while a partner's agent restarts.
MISSING_SECONDS: Final = 10.0
MISSING_STEPS: Final = 2
#: Interval at which the report is repeated, for witnesses that have restarted.
REPEAT_SECONDS: Final = 60.0


def why_missing(
    found: Holders, identity: RankIdentity, *, copy_error: str, refusal: str, refusing_node: str
) -> str:
    """Return why a rank lacks the copies that it needs; empty: it has them, or needs none.

    Args:
        found: the last comparison of the ranks.
        copy_error: why the last copy of a step failed.
        refusal: why the agent gives no memory. The launcher may, but sends nothing to a partner.
        refusing_node: a partner that has not taken the last copy.
    """
    if identity.world > 1 and identity.slot not in found.copied:
        return ""
    if refusal and (copy_error or not identity.copies or identity.slot in found.partner_addresses):
        return f"the agent keeps no copies of this rank: {refusal}"
    if copy_error:
        return f"its state is not copied: {copy_error}"
    if refusing_node:
        return f"{refusing_node} does not take its copies: it has no room, or its agent is down"
    return ""


class MissingCopies:
    """Notifies the agent while a rank's copies are missing, and when they are back."""

    def __init__(self, notify: NotifySnapshot) -> None:
        self._notify = notify
        #: The step and the time at which they began to fail; None: they do not.
        self._since: tuple[int, float] | None = None
        self._reported_t = -math.inf

    @property
    def is_reported(self) -> bool:
        """Whether the copies have been missing for long enough to be reported."""
        return self._reported_t > -math.inf

    def update(self, why: str, step: int, now: float) -> None:
        """Take the result of `why_missing`, and the last finished step."""
        if not why:
            if self.is_reported:
                self._notify("copied", step)
            self._since = None
            self._reported_t = -math.inf
            return
        first_step, first_t = self._since = self._since or (step, now)
        has_lasted = step - first_step >= MISSING_STEPS and now - first_t >= MISSING_SECONDS
        if has_lasted and now - self._reported_t >= REPEAT_SECONDS:
            self._reported_t = now
            warn_once("no copies", f"a fault would cost the steps since the last snapshot: {why}")
            self._notify("not_copied", step, why)
