"""Kill the deliverer with SIGKILL at random points, and record what its receiver gets."""

import asyncio
import os
import random
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from testbed.deliveries import Leader, Receiver, row

#: Forks a deliverer for each line read, so that modules are imported only once.
FORK_SERVER = """
import os, sys
import alerts.deliverer as deliverer
import alerts.targets.webhook, detectors.ledger.sqlite, aiohttp, standardwebhooks.webhooks
import asyncio, logging, structlog
structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
for _ in sys.stdin:
    pid = os.fork()
    if pid == 0:
        deliverer.run(sys.argv[1])
        os._exit(0)
    print(pid, flush=True)
    os.waitpid(pid, 0)
    print("ended", flush=True)
"""

CONFIG = """
[ledger]
path = "{ledger}"
lease_seconds = 60

[alerts]
poll_seconds = 0.01
backoff_seconds = 0.01
backoff_seconds_max = 0.05
breaker_failures = 1000

[[alerts.targets]]
name = "t1"
url = "{url}"
secret_files = ["{secret}"]
timeout_seconds = 0.2
attempts_max = 100000
"""

CHAIN = ("job.snapshot.requested", "node.quarantine.requested", "job.restart.requested")


@dataclass
class Outcome:
    """The actions that were ordered, and what the receiver got."""

    kills: int = 0
    put: list[str] = field(default_factory=list)
    repeats: int = 0
    lost: list[str] = field(default_factory=list)
    out_of_order: list[str] = field(default_factory=list)


async def unreliable_answer(chance: random.Random) -> Callable[[object], Awaitable[int]]:
    """Return a receiver that randomly fails, hangs, answers late or slowly."""

    async def answer(_: object) -> int:
        draw = chance.random()
        if draw < 0.15:
            return chance.choice([500, 503, 429])
        if draw < 0.20:
            await asyncio.sleep(0.25)  # after the time-out, although the effect has happened
        elif draw < 0.4:
            await asyncio.sleep(chance.uniform(0.0, 0.03))
        return 200

    return answer


async def run_kill_loop(
    leader: Leader, receiver: Receiver, ledger: Path, secret: str, kills: int, chance: random.Random
) -> Outcome:
    """Order a chain of three actions before each kill; finally let the deliverer finish."""
    config = ledger.with_name("site.toml")
    config.write_text(CONFIG.format(ledger=ledger, url=receiver.url, secret=secret))
    outcome = Outcome()
    fork_server = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        FORK_SERVER,
        str(config),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )
    assert fork_server.stdin is not None
    assert fork_server.stdout is not None
    try:
        for number in range(kills + 1):
            before = len(receiver.got)
            fork_server.stdin.write(b"\n")
            pid = int(await asyncio.wait_for(fork_server.stdout.readline(), 120))
            if number < kills:
                await _put_chain(leader, number, outcome)
                # Counted in requests, so that a slow machine kills deliverers at work too.
                await _wait_for_requests(leader, receiver, before + chance.randrange(4))
                await asyncio.sleep(chance.uniform(0.0, 0.02))
                os.kill(pid, signal.SIGKILL)
                outcome.kills += 1
            else:
                await _finish(leader, receiver, outcome)
                os.kill(pid, signal.SIGTERM)
            assert await asyncio.wait_for(fork_server.stdout.readline(), 120) == b"ended\n"
            await _confirm_snapshots(leader)
            if (holder := await leader.ledger.holder("deliverer")) is not None:
                await leader.ledger.resign(
                    "deliverer", holder
                )  # do not wait for the lease to expire
    finally:
        fork_server.stdin.close()
        await asyncio.wait_for(fork_server.wait(), 120)
    _evaluate(receiver, outcome)
    return outcome


async def _put_chain(leader: Leader, number: int, outcome: Outcome) -> None:
    names = [f"{number}-{index}" for index in range(3)]
    await leader.put(
        *(
            row(
                name,
                CHAIN[index],
                incident=f"i{number}",
                after=tuple(names[:index]),
                deadline=600.0,
            )
            for index, name in enumerate(names)
        )
    )
    outcome.put += [f"{name}.t1" for name in names]


async def _confirm_snapshots(leader: Leader) -> None:
    for found in await leader.ledger.list_rows(state="sent", limit=10_000):
        await leader.confirm_snapshot(found.id)


async def _wait_for_requests(leader: Leader, receiver: Receiver, count: int) -> None:
    async with asyncio.timeout(120):
        while len(receiver.got) < count:
            await _confirm_snapshots(leader)
            await asyncio.sleep(0.005)


async def _finish(leader: Leader, receiver: Receiver, outcome: Outcome) -> None:
    async with asyncio.timeout(120 + len(outcome.put)):
        while not set(outcome.put) <= receiver.effects.keys():
            await _confirm_snapshots(leader)
            await asyncio.sleep(0.05)
        while any(state != "done" for state in (await leader.states()).values()):
            await _confirm_snapshots(leader)
            await asyncio.sleep(0.05)


def _evaluate(receiver: Receiver, outcome: Outcome) -> None:
    """Check that no action is lost, and that none takes effect before its predecessor."""
    outcome.lost = [name for name in outcome.put if name not in receiver.effects]
    outcome.repeats = len(receiver.got) - len(receiver.effects)
    order = {name: number for number, name in enumerate(receiver.effects)}
    first: dict[str, int] = {}
    for number, name in enumerate(receiver.ids):
        first.setdefault(name, number)
    for name in outcome.put:
        incident, step = name.removesuffix(".t1").split("-")
        before = f"{incident}-{int(step) - 1}.t1"
        if before in order and (order[name] < order[before] or first[name] < first[before]):
            outcome.out_of_order.append(name)
