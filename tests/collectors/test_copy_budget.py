"""A node admits the copies of all its ranks, or of all its partner's, against one budget."""

import contextlib
import os

import pytest

from collectors.agent.base import slots
from collectors.agent.base.slots import ConnectedRank, NodeSlots, open_gpus
from collectors.agent.copies.partner import PartnerSettings
from collectors.agent.copies.partner_store import CopyStore
from outrider.config.agent import AgentSection
from outrider.protocol.area import area_bytes
from outrider.protocol.copy_budget import MemoryUse, why_over_budget


def node_with(tmp_path, areas):
    own, partner = tmp_path / "own", tmp_path / "partner"
    own.mkdir()
    partner.mkdir()
    budget = {"budget_bytes": areas * area_bytes(1)}
    table = NodeSlots(own, "b", partner_folder=partner, **budget)
    folders = {"slots": str(own), "folder": str(partner)}
    store = CopyStore(
        PartnerSettings(address="", port=0, keys=(), bytes_per_second=0, **folders, **budget)
    )
    return table, store


@pytest.mark.parametrize(("areas", "admitted"), [(7, 0), (8, 4)])
def test_a_job_is_admitted_with_its_partner_whose_room_no_other_takes(tmp_path, areas, admitted):
    table, store = node_with(tmp_path, areas)
    common = {"copy_bytes": 1, "node_ranks": 4, "uid": os.getuid()}
    ranks = [ConnectedRank(job="a.b", slot=n, rank=n, partner_nodes=1, **common) for n in range(8)]
    for rank in ranks[:4]:
        table.assign(rank, lambda *_: None)
    assert len(table) == admitted
    if admitted:
        other = ConnectedRank(job="a", slot=0, rank=0, copy_bytes=1)
        assert table.lacks_room(other)
        with pytest.raises(OSError, match="no room"):
            store.keep(other, 0, 1, lambda _: "digest")
        assert all(store.keep(rank, 0, 1, lambda _: "digest") for rank in ranks[4:])
        table.drop(next(iter(table)))
        assert not table.lacks_room(ranks[0]), "a claim that is in use counts once"
    for slot in table:
        slot.remove()


@pytest.mark.parametrize("order", [("own", "partner"), ("partner", "own")])
@pytest.mark.parametrize(("areas", "admitted"), [(3, [0, 0]), (7, [4, 0]), (8, [4, 4])])
def test_ranks_of_a_node_are_admitted_together(tmp_path, order, areas, admitted):
    table, store = node_with(tmp_path, areas)
    for slot in range(8):
        rank = ConnectedRank(
            job="j", slot=slot, rank=slot, copy_bytes=1, node_ranks=4, uid=os.getuid()
        )
        if order[slot // 4] == "own":
            table.assign(rank, lambda *_: None)
        else:
            with contextlib.suppress(OSError):
                store.keep(rank, 0, 1, lambda _: "digest")
    assert [len(list(tmp_path.glob(f"{name}/*.copy"))) for name in order] == admitted
    for slot in table:
        slot.remove()


@pytest.mark.parametrize(("budget", "room"), [(0, 10), (70, 30), (500, 60)])
def test_copies_that_exist_count_against_the_budget(budget, room):
    use = MemoryUse(size_bytes=40, pending_bytes=10)
    assert not why_over_budget(room, use, 70, budget)
    assert "copies" in why_over_budget(room + 1, use, 70, budget)


def test_each_node_needs_its_own_name_in_the_network_for_copies():
    assert AgentSection(copies_host="{node}-ib").copies_address("n1") == "n1-ib"
    with pytest.raises(ValueError, match="copies_host"):
        AgentSection(copies_host="ib0")


@pytest.mark.parametrize("partner_nodes", [0, 1])
@pytest.mark.parametrize(("gpus", "own", "areas"), [(8, 0, 8), (8, 4, 12), (8, 8, 16), (0, 0, 12)])
def test_a_user_leaves_memory_for_those_with_the_other_gpus(
    tmp_path, monkeypatch, gpus, own, areas, partner_nodes
):
    monkeypatch.setattr(slots, "GPUS_FOLDER", tmp_path / "gpus")
    for gpu in range(gpus):
        (tmp_path / "gpus" / str(gpu)).mkdir(parents=True)
    table, store = node_with(tmp_path, 16)

    def rank_of(user, slot, **fields):
        devices = (f"/dev/nvidia{slot % own}",) if own else ()
        common = {"copy_bytes": 1, "open_gpus": devices, "uid": os.getuid() + user}
        return ConnectedRank(job=f"j{user}", slot=slot, rank=slot, **common, **fields)

    for slot in range(16):
        table.assign(rank_of(1, slot, partner_nodes=partner_nodes), lambda *_: None)
    for slot in range(16, 32):
        with contextlib.suppress(OSError):
            store.keep(rank_of(1, slot), 0, 1, lambda _: "digest")
    assert len(table) == areas // (1 + partner_nodes)
    assert len(list(tmp_path.glob("*/*.copy"))) == areas
    assert table.lacks_room(rank_of(2, 0)) == (areas == 16)
    for slot in table:
        slot.remove()


def test_the_gpus_of_a_process_are_the_devices_that_it_has_open(monkeypatch):
    assert open_gpus(os.getpid()) is not None and open_gpus(0) is None
    names = ["/dev/nvidiactl", "/dev/nvidia3", "/dev/nvidia-uvm", "/dev/nvidia3", "/x/dev/nvidia4"]
    monkeypatch.setattr(slots, "_open_files", lambda _: dict(enumerate(names)))
    assert open_gpus(1) == ("/dev/nvidia3",)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
def test_replaced_areas_that_a_user_keeps_open_count_against_the_budget(tmp_path):
    table, _ = node_with(tmp_path, areas=4)
    admitted = 0
    with contextlib.ExitStack() as opened:
        for attempt in range(1, 20):
            rank = ConnectedRank(job="j", slot=0, rank=0, attempt=attempt, copy_bytes=1, uid=65533)
            table.assign(rank, lambda *_: None)
            for slot in table:
                admitted += 1
                opened.enter_context(slot.copy.open("rb"))
                table.drop(slot)
    assert admitted == 5, "the budget, and the one area that is being replaced"
    assert not table.lacks_room(rank), "they are freed once they are closed"
