"""Compute how many finished steps of this rank's state a fault would lose right now.

The job loses as many as its worst rank. A state that another rank holds and saves counts there.
"""

from typing import NamedTuple

from outrider.sdk.state.state_check import StateHolders


class NewestSteps(NamedTuple):
    """The newest step of a rank's state in each storage tier; -1: none.

    Attributes:
        finished: on its device.
        on_node: in memory of the agent or the launcher.
        on_partner: in memory of another node.
        on_disk: in a snapshot, or in the script's own checkpoint.
    """

    finished: int
    on_node: int
    on_partner: int
    on_disk: int


class StepsAtRisk(NamedTuple):
    """Steps that are done again if the rank is killed, and if its node is lost."""

    rank: int
    node: int


def steps_at_risk(
    newest: NewestSteps, holders: StateHolders, *, slot: int, world: int, has_other_nodes: bool
) -> StepsAtRisk:
    """Return what a fault would cost after the last comparison of the ranks' states."""

    def since(*steps: int) -> int:
        return max(0, newest.finished - max(newest.on_disk, *steps, -1))

    found = holders.found
    if world > 1 and found.step < 0:  # nothing in memory is used before the first comparison
        return StepsAtRisk(since(), since())
    if world == 1 or slot in found.copied:
        return StepsAtRisk(since(newest.on_node), since(newest.on_partner))
    # Only the first of the ranks with the same state writes snapshots, and tracks the newest.
    is_covered = has_other_nodes or slot not in holders.writers()
    return StepsAtRisk(0, 0 if is_covered else since())
