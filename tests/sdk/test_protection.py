"""A job states what a fault would cost, and whether its restart needs the storage."""

import json
from dataclasses import replace
from itertools import combinations
from unittest.mock import Mock

import pytest

from detectors.witness.leading.snapshot_waits import SnapshotWaits
from outrider.protocol import launcher_notes
from outrider.sdk.save.protection import describe_losses, describe_memory
from outrider.sdk.save.snapshotter import Snapshotter
from outrider.sdk.state.state_check import StateHolders
from outrider.signals import Signal
from outrider.snapshots.holders import Holders
from outrider.snapshots.replicas import choose_partners

SHARDED = Holders(
    step=0, first=(0, 1, 2, 3), copied=frozenset(range(4)), partner_addresses={0: "a"}
)
HYBRID = Holders(step=0, first=(0, 1, 0, 1))
SLOW_NETWORK = replace(SHARDED, send_every=4)
REPLICATED = Holders(step=0, first=(0, 0, 0, 0))
NODES = "abcd"
PARTNERED = replace(
    SHARDED, nodes=dict(enumerate(NODES)), partners=choose_partners(dict.fromkeys(NODES, ""))
)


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
    context = context_of(found)
    Snapshotter(context, None).report_writing(1.0, agent_keeps_copies=True)
    report = context.notify.call_args.kwargs
    assert (report["in_memory"], report["on_other_node"]) == (in_place, on_spare)


def context_of(found: Holders, slot: int = 0) -> Mock:
    """Return the context of a rank that writes a snapshot, in a job with one rank on each node."""
    sent_step = 4 if found.send_every else 8 if found.copied else -1
    copier = Mock(last_step=8, area=Mock(sent_step=sent_step))
    holders = StateHolders(slot, 4, differ=False)
    holders.found = found
    identity = Mock(world=4, slot=slot, node_ranks=1, node_slots=[slot])
    context = Mock(identity=identity, holders=holders, copier=copier)
    context.writer.progressing.return_value = [Mock(number=1)]
    return context


@pytest.mark.parametrize(
    ("found", "most"), [(REPLICATED, 3), (HYBRID, 1), (PARTNERED, 1), (SHARDED, 0)]
)
def test_launchers_replace_so_many_nodes_without_storage(found, most, monkeypatch):
    for moves in range(4):
        monkeypatch.setattr(launcher_notes, "restart_moves", Mock(return_value=moves))
        assert Snapshotter(context_of(found), None).can_leave_unwritten() == (moves <= most)


@pytest.mark.parametrize("found", [REPLICATED, HYBRID, PARTNERED])
@pytest.mark.parametrize("are_dead", [False, True])
def test_a_site_waits_for_storage_only_if_a_state_leaves_with_its_nodes(found, are_dead):
    for gone in (gone for count in range(5) for gone in combinations(NODES, count)):
        waits = SnapshotWaits(Mock(snapshot_deadline_seconds=5.0))
        kept = set()
        for slot, node in enumerate(NODES):
            if {node, found.partners.get(node, node)}.difference(gone):
                kept.add(found.first[slot])
            context = context_of(found, slot)
            Snapshotter(context, None).report_writing(1.0, agent_keeps_copies=True)
            data = context.notify.call_args.kwargs | {"fence": 1}
            if not (are_dead and node in gone):
                waits.add(Signal(t=1.0, kind="snapshot", job="j", node=node, data=data))
        moves = [{"slot": 0, "from": node, "to": node.upper()} for node in gone]
        body = json.dumps({"data": {"job": "j", "replace": moves}})
        rows = [
            Mock(action="snapshot", awaits_effect=True, body=body, fence=1),
            Mock(action="restart", awaits_effect=False, body=body, dry_run=False),
        ]
        needless = waits.needless(rows, lambda _: NODES.upper(), 6.0)
        assert bool(needless) == (kept == set(found.first)), gone
