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
from outrider.snapshots import replicas
from outrider.snapshots.holders import Holders

SHARDED = Holders(
    step=0, first=(0, 1, 2, 3), copied=frozenset(range(4)), partner_addresses={0: "a"}
)
HYBRID = Holders(step=0, first=(0, 1, 0, 1))
SLOW_NETWORK = replace(SHARDED, send_every=4)
NODES = "abcde"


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
    holders = StateHolders(slot, len(found.first) or 4, differ=False)
    holders.found = found
    identity = Mock(world=4, slot=slot, node_ranks=1, node_slots=[slot])
    context = Mock(identity=identity, holders=holders, copier=copier)
    context.writer.progressing.return_value = [Mock(number=1)]
    return context


@pytest.fixture(params=[("00000", 1), ("01010", 1), ("00112", 1), ("01234", 1), ("01234", 2)])
def found(request, tmp_path) -> Holders:
    """Compare ranks with these states and this number of partners, and write the table."""
    states, partners = request.param
    for slot, node in enumerate(NODES):
        info = replicas.RankInfo(node=node, partners=partners)
        replicas.record(tmp_path, slot, replicas.StateRecord(1, states[slot]), info)
    replicas.write_holders(tmp_path, table := replicas.compare(tmp_path, len(NODES)))
    return table


def is_whole_without(found: Holders, gone: tuple[str, ...]) -> bool:
    kept = set()
    for slot, node in enumerate(NODES):
        tables = (found.partners, found.second_partners) if slot in found.copied else ()
        if {node, *(partners.get(node, node) for partners in tables)}.difference(gone):
            kept.add(found.first[slot])
    return kept == set(found.first)


def test_launchers_wait_for_storage_only_if_a_state_leaves(found, tmp_path, monkeypatch):
    with (tmp_path / "notes").open("wb") as notes:
        monkeypatch.setenv(launcher_notes.NOTES_VARIABLE, notes.name)
        snapshotter = Snapshotter(context_of(replicas.read_holders(tmp_path, slot=0)), None)
        for gone in (gone for count in (4, 3, 2, 1, 0) for gone in combinations(NODES, count)):
            moved = [(NODES.index(node), 1) for node in gone]
            launcher_notes.note_failed_rank(notes.fileno(), -1, moved)
            assert snapshotter.can_leave_unwritten() == is_whole_without(found, gone), gone
        launcher_notes.note_failed_rank(notes.fileno(), -1)
        assert not snapshotter.can_leave_unwritten()


@pytest.mark.parametrize("are_dead", [False, True])
def test_a_site_waits_for_storage_only_if_a_state_leaves_with_its_nodes(found, are_dead, tmp_path):
    contexts = [context_of(replicas.read_holders(tmp_path, slot=slot), slot) for slot in range(5)]
    for gone in (gone for count in range(6) for gone in combinations(NODES, count)):
        waits = SnapshotWaits(Mock(snapshot_deadline_seconds=5.0))
        for context, node in zip(contexts, NODES, strict=True):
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
        assert bool(needless) == is_whole_without(found, gone), gone
