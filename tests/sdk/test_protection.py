"""A job states what a fault would cost, and whether its restart needs the storage."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from outrider.sdk.save.protection import describe_losses, describe_memory
from outrider.sdk.save.snapshotter import Snapshotter
from outrider.snapshots.holders import Holders

SHARDED = Holders(
    step=0, first=(0, 1, 2, 3), copied=frozenset(range(4)), partner_addresses={0: "a"}
)
HYBRID = Holders(step=0, first=(0, 1, 0, 1))
SLOW_NETWORK = replace(SHARDED, send_every=4)


@pytest.mark.parametrize(
    ("found", "keeps_copies", "gigabytes", "losses"),
    [
        (HYBRID, True, 2, "no step, a lost node no step"),
        (SHARDED, True, 4, "up to 1 step, a lost node up to 2 steps"),
        (SLOW_NETWORK, True, 6, "up to 1 step, a lost node up to 8 steps"),
        (replace(SHARDED, partner_addresses={}), True, 2, "up to 1 step, a lost node the steps"),
        (SHARDED, False, 4, "the steps since the last snapshot, a lost node the steps"),
    ],
)
def test_memory_and_losses_follow_the_plan_of_the_ranks(found, keeps_copies, gigabytes, losses):
    assert f"about {gigabytes}.00 GB" in describe_memory(found, 10**9)
    assert losses in describe_losses(found, world=4, node_ranks=2, keeps_copies=keeps_copies)


@pytest.mark.parametrize(
    ("found", "in_place", "on_spare"),
    [
        (SHARDED, True, True),
        (SLOW_NETWORK, True, True),
        (replace(SHARDED, send_every=2), True, None),
        (HYBRID, True, True),
        (replace(HYBRID, copied=frozenset({0, 1})), True, True),
        (Holders(), None, None),
    ],
)
def test_restart_needs_no_storage_if_the_last_step_is_in_memory(found, in_place, on_spare):
    sent_step = 4 if found.send_every else 8 if found.copied else -1
    copier = Mock(last_step=8, area=Mock(sent_step=sent_step))
    context = Mock(identity=Mock(world=4, slot=0), holders=Mock(found=found), copier=copier)
    context.writer.progressing.return_value = [Mock(number=1)]
    Snapshotter(context, None).report_writing(1.0, agent_keeps_copies=True)
    report = context.notify.call_args.kwargs
    assert (report["in_memory"], report["on_other_node"]) == (in_place, on_spare)
