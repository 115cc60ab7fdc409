"""Limits per hour and the history of repeat offenders survive a change of the leader.

The next leader may run after a reboot, or on a machine with another uptime. The times are stored
on the ledger's clock, which continues.
"""

from collections.abc import AsyncIterator, Callable

import pytest

from detectors.core.cluster.job_state import JobState
from detectors.core.leader.council import Council
from detectors.core.leader.orders.action_limits import DAY, HOUR
from detectors.core.leader.orders.requests import OrderRequest
from detectors.core.leader.stored_state import decode_state, encode_state
from detectors.ledger import make_ledger, statements
from detectors.ledger.protocol import Commit, Ledger
from outrider.config.ledger import LedgerSection
from outrider.config.policy import Policy
from outrider.model.fleet import Fleet, Job, Node

FLEET = Fleet(
    nodes=tuple(Node(node=f"n{number}", rack=f"r{number % 2}") for number in range(8)),
    jobs=(Job(job="j1", slots=(("n0", 0), ("n1", 0))),),
    spares=("n7",),
)
LIMITS = Policy(
    mode="act",
    cluster_actions_per_hour=2,
    rack_actions_per_hour=1,
    job_restarts_max=1,
    job_window_seconds=HOUR,
    lemon_count=2,
    lemon_days=30,
)
#: Uptime of the first machine, seconds; longer than that of any machine that runs this test.
UP = 50 * DAY


@pytest.fixture(params=["sqlite", pytest.param("etcd", marks=pytest.mark.real)])
async def open_ledger(request, ledger_section, monkeypatch) -> AsyncIterator[Callable]:
    """Open the site's ledger as the next leader does.

    Args as for the first, but after a reboot, or on a machine with another uptime.
    """
    section, opened = ledger_section, []
    if request.param == "etcd":
        section = LedgerSection(
            backend="etcd",
            endpoints=(request.getfixturevalue("etcd"),),
            prefix="/leaders/",
            lease_seconds=60.0,
        )

    async def make() -> Ledger:
        monkeypatch.setattr(statements, "boot_id", lambda: f"boot-{len(opened)}")
        ledger = make_ledger(section)
        await ledger.open()
        opened.append(ledger)
        return ledger

    yield make
    await opened[-1].close()


async def keep(ledger: Ledger, holder: str, memory: Council) -> None:
    """Write the leader's state, as its commits do, and return the lease."""
    await ledger.acquire("leader", holder)
    lease = await ledger.acquire("leader", holder)  # renewed, which also updates the ledger's time
    assert lease is not None
    fence = (await ledger.leader_state()).fence
    council = encode_state(memory.state)
    await ledger.commit(
        Commit(term=lease.term, fence_before=fence, fence=fence, council=council), holder
    )
    await ledger.resign("leader", holder)


async def leading(ledger: Ledger) -> Council:
    state = await ledger.leader_state()
    return Council(FLEET, LIMITS, ("w1",), state.council and decode_state(state.council))


def refused(council: Council, now: float, *, job: str = "j2", node: str = "n4") -> str:
    request = OrderRequest(
        action="restart",
        incident="i",
        fault="node.lost",
        about=job,
        jobs=[JobState(Job(job=job), now)],
        nodes=[node],
        takes_nodes=True,
    )
    return refusal.text if (refusal := council.gate.limiter.refusal(request, now)) else ""


async def test_limits_and_offenders_survive_change_of_leader(open_ledger) -> None:
    first = await open_ledger()
    first.clock.offset += UP
    council, began = await leading(first), first.clock.monotonic()
    council.state.job("j1").restart_times.append(began - 600.0)
    council.gate.limiter.count_removal(["n1"], began - 600.0)
    council.gate.limiter.count_removal(["n2"], began - 300.0)
    for days in (29, 1):
        council.gate.limiter.count_offence("n1", began - days * DAY)
    council.gate.limiter.count_offence("n2", began - DAY)
    await keep(first, "w1", council)
    await first.close()

    second = await open_ledger()
    council, now = await leading(second), second.clock.monotonic()
    assert now == pytest.approx(began, abs=60.0), "the ledger's clock goes on where it stood"
    assert "actions in the cluster within an hour" in refused(council, now + 60.0)
    assert "j1 was restarted" in refused(council, now + 60.0, job="j1")
    later = await leading(second)  # checked for later hours, which drops older entries
    half = began - 450.0 + HOUR  # only the first action is older than an hour
    assert refused(later, half, node="n3") == "", "n1's rack has had its hour"
    assert "rack r0" in refused(later, half, node="n4")
    assert refused(later, began - 300.0 + HOUR + 60.0) == "", "an hour later all is over"
    assert council.gate.limiter.is_repeat_offender("n1", now + 60.0)
    assert not council.gate.limiter.is_repeat_offender("n2", now + 60.0)
    assert not council.gate.limiter.is_repeat_offender("n1", now + 2 * DAY), (
        "what is older than the window is forgotten, not sooner"
    )
    await keep(second, "w2", council)
    await second.close()

    third = await open_ledger()
    council = await leading(third)
    assert "actions in the cluster within an hour" in refused(
        council, third.clock.monotonic() + 60.0
    )
    assert council.gate.limiter.is_repeat_offender("n1", third.clock.monotonic())
