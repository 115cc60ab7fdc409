"""A running witness follows `[fleet]` in its file, and its journal records that."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from detectors.ledger.sqlite import SqliteLedger
from detectors.replay.runner import Replay
from detectors.replay.trace import read_header, read_signals
from detectors.witness.local_state.journal import Journal, merge
from detectors.witness.service import Witness
from outrider.base.errors import InputError
from outrider.base.system.clock import ManualClock
from outrider.config.policy import Policy
from outrider.config.site import read_config
from outrider.incidents import IncidentChange
from outrider.model.fleet import Fleet, Node
from outrider.model.fleet_change import FLEET_CHANGE
from outrider.protocol.wire import Heartbeat
from outrider.signals import Signal


class Site:
    """One witness in virtual time, with its file."""

    def __init__(self, path: Path, ledger: SqliteLedger, clock: ManualClock) -> None:
        self.path = path
        self.clock = clock
        self._base = path.read_text()
        self.write("n1", "n2", "n3")
        ledger.clock = clock
        self.witness = Witness(read_config(path), "w1", ledger)

    def write(self, *nodes: str) -> None:
        entries = "".join(f'[[fleet.nodes]]\nnode = "{name}"\n' for name in nodes)
        self.path.write_text(f"{self._base}[fleet]\n{entries}")

    async def follow(self) -> list[str]:
        assert self.witness.follower is not None
        for _ in range(2):
            await self.witness.follower.check()
        return [node.node for node in self.witness.recent_state.fleet.nodes]

    def run(self, seconds: int, *beating: str) -> None:
        for _ in range(seconds):
            self.clock.advance(1.0)
            now = self.clock.monotonic()
            for node in beating:
                self.witness._on_heartbeats([Heartbeat(1, node, "b", 1, int(now), 0.0, 0.0)])
            self.witness.engine.advance()

    def start_job(self, attempt: int, node: str) -> None:
        data = {"slots": [[node, 0]]}
        job = Signal(t=self.clock.monotonic(), kind="job", job="j", value=attempt, data=data)
        self.witness.engine.observe(job)


@pytest.fixture
async def site(witness: Witness, ledger: SqliteLedger, clock: ManualClock) -> AsyncIterator[Site]:
    assert witness.config.path is not None
    made = Site(witness.config.path, ledger, clock)
    await made.follow()
    yield made
    await made.witness.journal.close()


@pytest.mark.parametrize("text", ["[fleet", "", '[fleet]\nspares = ["n9"]\n', None])
async def test_a_fleet_that_cannot_be_read_leaves_the_old_one(site: Site, text: str | None) -> None:
    if text is None:
        site.path.unlink()
    else:
        site.path.write_text(text)
    assert await site.follow() == ["n1", "n2", "n3"]
    assert any("[fleet] cannot be read" in warning.text for warning in site.witness.warnings())
    site.write("n4")
    assert await site.follow() == ["n4"]
    assert not any("[fleet]" in warning.text for warning in site.witness.warnings())


async def test_a_removed_node_stays_until_its_job_has_left_it(site: Site) -> None:
    site.start_job(1, "n2")
    site.run(1, "n1", "n2", "n3")
    site.write("n1")
    assert await site.follow() == ["n1", "n2"]
    site.start_job(2, "n1")
    assert await site.follow() == ["n1"]
    assert list(site.witness.recent_state.heard) == ["n1"]


async def test_the_council_follows_within_its_term(site: Site, ledger: SqliteLedger) -> None:
    leader = site.witness.leader
    await leader._take_over()
    council = leader._council
    lease = await ledger.acquire("leader", leader.holder)
    assert lease is not None
    leader.term = lease.term
    site.write("n1", "n4")
    await site.follow()
    await leader._work()
    assert leader._council is council
    assert council.cluster.nodes == ["n1", "n4"]


@pytest.mark.parametrize("file_seconds", [0.0, 300.0], ids=["several files", "one file"])
async def test_a_replay_of_the_journal_follows_the_fleet(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_seconds: float
) -> None:
    monkeypatch.setattr("detectors.witness.local_state.journal.FILE_SECONDS", file_seconds)
    journal = site.witness.journal
    site.run(10, "n1", "n2", "n3", "n4")
    site.write("n1", "n2", "n4")
    await site.follow()
    await journal.flush()
    forged = Signal(t=site.clock.monotonic(), kind=FLEET_CHANGE, data={"removed": ["n4"]})
    site.witness.engine.observe(forged)
    site.run(10, "n1", "n2", "n4")
    site.run(45, "n1", "n2")
    live = [vote for vote in site.witness.engine._votes.values() if hasattr(vote, "fault")]
    assert [(vote.fault, vote.subject.node) for vote in live] == [("node.lost", "n4")]
    await journal.close()
    header, *lines = merge(tmp_path, ("w1",))
    fleet = read_header(header, "journal")
    decisions = Replay(fleet, Policy()).run(read_signals(lines, fleet, "journal"))
    changes = [decision for decision in decisions if isinstance(decision, IncidentChange)]
    assert [(change.event, change.subject.node) for change in changes] == [
        ("suspected", "n4"),
        ("confirmed", "n4"),
    ]


async def test_a_trace_says_which_witness_had_another_fleet(tmp_path: Path) -> None:
    for name, nodes in (("w1", ("n1", "n2")), ("w2", ("n1",))):
        fleet = Fleet(nodes=tuple(Node(node=node) for node in nodes))
        journal = Journal(tmp_path / name, fleet, name, 1 << 20)
        journal.signal(Signal(t=1.0, kind="job", job="j", value=1, data={"slots": [["n3", 0]]}))
        await journal.close()
    header, *lines = merge(tmp_path, ("w1", "w2"))
    signals = [signal for _, signal in read_signals(lines, read_header(header, "t"), "t")]
    changes = [(signal.to, signal.data) for signal in signals if signal.kind == FLEET_CHANGE]
    assert changes == [(("w2",), {"removed": ["n2"]})]


def test_a_malformed_change_is_refused_with_its_line() -> None:
    line = json.dumps({"t": 1, "kind": FLEET_CHANGE, "data": {"removed": "n1"}}).encode()
    with pytest.raises(InputError, match=r"trace:2.*data"):
        list(read_signals([line], Fleet(), "trace"))
