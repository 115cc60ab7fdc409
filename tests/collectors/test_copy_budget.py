"""A node admits the copies of all its ranks, or of all its partner's, against one budget."""

import contextlib
import os

import pytest

from collectors.agent.base.copy_budget import MemoryUse, why_over_budget
from collectors.agent.base.slots import ConnectedRank, NodeSlots
from collectors.agent.copies.partner import PartnerSettings
from collectors.agent.copies.partner_store import CopyStore
from outrider.config.agent import AgentSection
from outrider.protocol.area import area_bytes


@pytest.mark.parametrize("order", [("own", "partner"), ("partner", "own")])
@pytest.mark.parametrize(("areas", "admitted"), [(3, [0, 0]), (7, [4, 0]), (8, [4, 4])])
def test_ranks_of_a_node_are_admitted_together(tmp_path, order, areas, admitted):
    own, partner = tmp_path / "own", tmp_path / "partner"
    own.mkdir()
    partner.mkdir()
    budget = {"budget_bytes": areas * area_bytes(1)}
    table = NodeSlots(own, "b", partner_folder=partner, **budget)
    folders = {"slots": str(own), "folder": str(partner)}
    store = CopyStore(
        PartnerSettings(address="", port=0, keys=(), bytes_per_second=0, **folders, **budget)
    )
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
