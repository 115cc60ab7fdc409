"""Random events for a `simulated_site`: faults, commands, silent witnesses; repeatable by seed."""

import json
import random
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from simulated_site import FLEET, LIFE, NODES, WITNESSES, Drop, ReportedFault, SimulatedSite
from support.votes import make_vote

from detectors.ledger.protocol import Control
from outrider.base.system.clock import ManualClock
from outrider.config.policy import Policy
from outrider.incidents import Evidence, VoteDetails, vote_key
from outrider.signals import Signal, Subject
from testbed.stored_incidents import encoded, read_incidents

#: Events of one script: two minutes on average.
EVENTS = 24
#: What can be doubted: fault -> (culprit, response, decisive).
FAULTS: dict[str, tuple[str, str, bool]] = {
    "gpu.fallen_off_bus": ("gpu", "restart", True),
    "gpu.ecc_contained": ("gpu", "drain", True),
    "gpu.thermal": ("gpu", "watch", False),
    "node.lost": ("node", "restart", True),
    "node.memory": ("node", "page", False),
    "agent.lost": ("node", "page", False),
    "job.rank_exit": ("app", "restart", True),
    "job.loss_nan": ("app", "restart", True),
    "job.hang": ("app", "page", False),
    "switch.down": ("switch", "page", True),
    "domain.lost": ("switch", "restart", True),
}
Event = Callable[[SimulatedSite, random.Random], Awaitable[None]]


async def live(
    ledgers: dict[str, Any], clock: ManualClock, seed: int, drops: dict[int, Drop]
) -> SimulatedSite:
    """Run the script of `seed`. `drops`: turn -> how the leader is dropped."""
    chance = random.Random(seed)
    policy = Policy(
        mode=chance.choice(("act", "act", "advise")),
        approval_seconds=20.0,
        approval_default=chance.choice(("refuse", "act")),
        brake_nodes=chance.choice((1, 3)),
        brake_hold_seconds=15.0,
        crash_loop_attempts=chance.choice((1, 3)),
        lemon_count=2,
        cluster_actions_per_hour=chance.choice((0, 12)),
    )
    site = SimulatedSite(ledgers, clock, policy, seed)
    await site.begin()
    script = [
        (chance.choice((0, 1, 2, 5, 12, 40)), chance.choice(MENU), chance.random())
        for _ in range(EVENTS)
    ]
    for wait, event, luck in script:
        for _ in range(wait):
            await site.tick(drops)
        await event(site, random.Random(luck))
    for _ in range(80):
        await site.tick(drops)
    return site


async def fault(site: SimulatedSite, chance: random.Random) -> None:
    witnesses = (
        list(WITNESSES)
        if chance.random() < 0.7
        else chance.sample(WITNESSES, chance.choice((1, 2)))
    )
    suspect(
        site,
        chance.choice(sorted(FAULTS)),
        chance.choice(NODES),
        witnesses,
        sure=chance.random() < 0.85,
    )


async def escalation(site: SimulatedSite, chance: random.Random) -> None:
    """Let all witnesses ask for a restart."""
    if site.faults:
        vote = site.faults[chance.choice(sorted(site.faults))].vote
        suspect(
            site,
            vote.fault,
            str(vote.subject.node or "n1"),
            list(WITNESSES),
            sure=True,
            response="restart",
        )


async def retraction(site: SimulatedSite, chance: random.Random) -> None:
    if site.faults:
        reported = site.faults[chance.choice(sorted(site.faults))]
        reported.clear, reported.cast, reported.ends = (
            True,
            float("-inf"),
            site.clock.monotonic() + LIFE,
        )


async def expiry(site: SimulatedSite, chance: random.Random) -> None:
    if site.faults:
        del site.faults[chance.choice(sorted(site.faults))]


async def command(site: SimulatedSite, chance: random.Random) -> None:
    """Give a command on an open incident; sometimes it is given twice."""
    found = sorted(
        incident["incident"]
        for incident in await read_incidents(site.ledger)
        if incident["state"] not in ("resolved", "refuted")
    )
    if found:
        kind = chance.choice(("approve", "approve", "false_alarm", "ack"))
        await _give_command(site, kind, chance.choice(found), 300.0)


async def release(site: SimulatedSite, chance: random.Random) -> None:
    rows = await site.ledger.list_rows(limit=10_000)
    taken = {
        json.loads(row.body)["data"]["node"]
        for row in rows
        if row.action in ("quarantine", "drain")
    }
    if taken := taken | set((await site.ledger.leader_state()).claims):
        await _give_command(site, "release", chance.choice(sorted(taken)), 300.0)


async def standing_order(site: SimulatedSite, chance: random.Random) -> None:
    """Give a command that ends by itself, also without a leader."""
    kind, key = chance.choice(
        (("pause", "*"), ("maintenance", "j1"), ("maintenance", chance.choice(NODES)))
    )
    await _give_command(site, kind, key, chance.choice((1.0, 3.0, 15.0)))


async def reset_brake(site: SimulatedSite, chance: random.Random) -> None:
    await _give_command(site, "reset_brake", "*", 300.0)


async def progress(site: SimulatedSite, chance: random.Random) -> None:
    """Report a periodic snapshot or a phase of a job."""
    job = chance.choice(sorted(site.jobs))
    if chance.random() < 0.6:
        await site.committed(job, fence=0)()
    else:
        data = {"attempt": site.jobs[job].attempt}
        site.send_signal(
            Signal(t=site.clock.monotonic(), kind="phase", job=job, value="train", data=data)
        )


async def begins_again(site: SimulatedSite, chance: random.Random) -> None:
    """Restart a job without an action."""
    job = chance.choice(sorted(site.jobs))
    await site.restarted({"job": job, "attempt": site.jobs[job].attempt, "replace": []})()


async def a_witness_is_silent(site: SimulatedSite, chance: random.Random) -> None:
    """Silence a witness for less time than makes it lost."""
    site.silent = {chance.choice(WITNESSES)}
    site.later.append((site.clock.monotonic() + 8.0, site.end_silence))


async def nobody_leads(site: SimulatedSite, chance: random.Random) -> None:
    site.leaderless = site.clock.monotonic() + chance.choice((1.0, 3.0, 6.0))


MENU: list[Event] = [
    *[fault] * 8,
    escalation,
    *[retraction] * 2,
    expiry,
    *[command] * 4,
    *[release] * 2,
    *[standing_order] * 2,
    reset_brake,
    *[progress] * 2,
    begins_again,
    a_witness_is_silent,
    nobody_leads,
]


async def _give_command(site: SimulatedSite, kind: str, key: str, seconds: float) -> None:
    await site.ledger.put_control(
        Control(
            kind=kind, key=key, body=encoded({"who": "ann", "reason": "so"}), seconds_left=seconds
        )
    )


def suspect(
    site: SimulatedSite,
    fault: str,
    node: str,
    witnesses: list[str],
    *,
    sure: bool,
    response: str | None = None,
) -> None:
    now = site.clock.monotonic()
    subject, details = _about(site, fault, node)
    if subject is None:
        return
    culprit, usual, decisive = FAULTS[fault]
    incarnation = str(details.attempt or "b1")
    key = vote_key(fault, subject, incarnation)
    piece = Evidence(
        t=now, kind="xid", subject=subject, effect="confirm", text=f"{fault} of {subject}"
    )
    vote = make_vote(
        witness="",
        fault=fault,
        culprit=culprit,
        subject=subject,
        incarnation=incarnation,
        response=response or usual,
        layers=("hardware", "application"),
        evidence=(piece,),
        reason=piece.text,
        reason_code="r",
        t=now,
        expires_seconds=LIFE,
        decisive=decisive,
        details=msgspec.structs.replace(details, sure=sure),
    )
    site.faults[key] = ReportedFault(
        vote, witnesses, site.faults[key].since if key in site.faults else now
    )


def _about(site: SimulatedSite, fault: str, node: str) -> tuple[Subject | None, VoteDetails]:
    """Return subject and details of the votes; None if no job runs on the node."""
    job = next((name for name, course in site.jobs.items() if node in course.slots), None)
    if fault in ("switch.down", "domain.lost"):
        rack = FLEET.nodes[NODES.index(node)].rack
        nodes = [node.node for node in FLEET.nodes if node.rack == rack]
        if fault == "switch.down":
            return Subject(switch=f"s-{rack}"), VoteDetails(nodes=nodes)
        return Subject(rack=rack), VoteDetails(nodes=nodes, members=nodes)
    if not fault.startswith("job."):
        return Subject(node=node), VoteDetails()
    if job is None:
        return None, VoteDetails()
    attempt = site.jobs[job].attempt
    if fault != "job.rank_exit":
        return Subject(job=job), VoteDetails(attempt=attempt)
    rank = site.jobs[job].slots.index(node)
    return Subject(job=job, rank=rank, node=node), VoteDetails(
        attempt=attempt, dead_ranks={job: [rank]}
    )
