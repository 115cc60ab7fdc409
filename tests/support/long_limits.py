"""Make the SDK's time limits so long that they only end a hang. Forked ranks inherit that.

A test that exercises a limit sets it itself. Limits after which a rank only takes another way to
the same snapshot keep their values.
"""

import dataclasses
import inspect

from outrider.sdk import agent_connection
from outrider.sdk.save import early_copies, memory_claims, periodic
from outrider.sdk.settings import Limits
from outrider.snapshots import writer_claim

SECONDS = 120.0
LONG = Limits(
    stall_seconds=3600.0,
    freeze_seconds=3600.0,
    patience_seconds=SECONDS,
    publish_seconds=SECONDS,
    stuck_seconds=SECONDS,
)


def lengthen_limits(replace=setattr):
    """Replace the defaults of `Limits`, and the limits that are constants."""
    replace(inspect.unwrap(Limits.__init__), "__kwdefaults__", dataclasses.asdict(LONG))
    replace(agent_connection, "_FIRST_ANSWER_SECONDS", SECONDS)
    replace(early_copies, "_QUEUE_SECONDS", SECONDS)
    replace(periodic, "_QUEUE_SECONDS", SECONDS)
    replace(memory_claims, "_LOCK_SECONDS", SECONDS)
    replace(writer_claim, "STORAGE_SECONDS", SECONDS)
