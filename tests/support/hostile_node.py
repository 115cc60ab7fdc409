"""A node in the hands of an attacker: random signals of every kind, mostly about others.

The site trains two jobs; the attacker's node `n1` has ranks of one. Everything healthy goes on
during the attack, as the real agents report it.
"""

import asyncio
import contextlib
import math
import random
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import msgspec
from msgspec.structs import replace

from detectors.ledger.sqlite import SqliteLedger
from detectors.witness.service import Witness
from drills.harness.settings import free_members, make_secrets, watch_settings
from outrider.config.ledger import LedgerSection
from outrider.config.security import SecuritySection
from outrider.config.site import read_config
from outrider.incidents import Verdict, Vote, WitnessView
from outrider.model.fleet import Job
from outrider.protocol.wire import SENT_HEADER, Heartbeat, signal_id
from outrider.signals import KINDS, PAYLOADS, PHASES, Signal, encode_batch
from testbed.stepped_witness import SteppedClock

ATTACKER = "n1"
NODES = ("n1", "n2", "n3", "n4", "n5", "n6")
SHARED = Job(
    job="shared", slots=tuple((node, gpu) for node in ("n1", "n2", "n3") for gpu in (0, 1))
)
FOREIGN = Job(job="foreign", slots=tuple((node, gpu) for node in ("n4", "n5") for gpu in (0, 1)))
#: Who describes the honest jobs: the configuration, `outrider run`, Slurm's environment, each node
#: its own ranks (torchrun, Kubernetes), or the same with restarts counted on each node.
STYLES = ("site", "launcher", "slurm", "members", "elastic")
#: What honest nodes say of their jobs' start. The attacker knows it.
START = {"attempt": 1, "launch": "77", "user": 1000}
#: Values for any key: of the wrong type, too large, or such that JSON lacks them.
ILL_TYPED: tuple[Any, ...] = (
    *(None, "x", "", "\0", -1, 0.5, True, 2**64 - 1, -(2**63), 1e299, math.nan, math.inf),
    *(b"\xff", [], {}, [[]], [None], [math.nan], {"a": math.inf}, {1: 2}, {None: 1}),
    *([["n1", "x"]], [["n1", None]], [["n1", 2**63]], [[[], 0]], msgspec.msgpack.Ext(1, b"")),
)

#: What `data` of the attacker's signals is made of: keys that rules read, and values that matter.
VALUES: dict[str, tuple[Any, ...]] = {
    "attempt": (1, 2, 3, 10**6),
    "launch": ("", "a", "99999"),
    "observed_s": (0.0, 1e9),
    "boot": ("b", "other"),
    "answer": ("none", "mute", "refused", "reply"),
    "by": NODES,
    "event": ("panic", "oom", "hung_task", "soft_lockup", "machine_check", "memory_uncorrected",
              "boot", "thermal_shutdown", "hard_lockup", "process_stopped", "process_disk"),
    "state": ("down", "up", "failed", "committed"),
    "peer_node": NODES,
    "peer_nic": ("mlx5_0", "mlx5_1"),
    "peer": (*NODES, "10.0.0.3", 4),
    "peer_rank": tuple(range(-1, 7)),
    "code": ("remote error", 12),
    "reason": ("oom", "not_finite", "preempted"),
    "slots": ([["n1", 0], ["n2", 0]], [["n4", 0], ["n5", 0], ["n1", 0]], [["n1", 0]], [["n6", 1]]),
    "members": ([[0, 0]], [[2, 0], [3, 1]], [[9, 0]]),
    "world": (1, 4, 6),
    "over": (True,),
    "spares": (["n6"],),
    "synchronous": (True, False),
    "limits": ({"train_s": 0.1},),
    "fence": (10**9,),
    "default": ({"enqueued": 900, "completed": 899, "started": 900, "op": "all_reduce"},),
    "dp": ({"enqueued": 10**9, "completed": 5, "op": "all_gather"},),
    "last_enqueued": (900,),
    "last_completed": (899,),
    "seq": (5, 900),
    "op": ("all_reduce", "all_gather"),
    "ok": (False, True),
    "seconds": (0.1, 900.0),
    "operation": ("write", "read"),
    "server": ("nfs1",),
    "gone": (True,),
    "error": ("EIO", "ENOSPC"),
    "situation": ("stalled", "running"),
    "open_step": (None, 5),
    "progress": (1, 2),
    "step_s": (0.1, 500.0),
    "compute_s": (0.0, 500.0),
    "wait_s": (0.0, 500.0),
    "data_s": (0.0, 500.0),
    "loss": ("NaN", 1.0, 1e9),
    "corrected": (10**7, 0),
    "uncorrected": (5,),
    "failed": (True,),
    "pending": (True,),
    "aer": ("fatal", "link_down", "corrected"),
    "driver": ("pcieport", "nvidia", "mlx5_core"),
    "down": (5,),
    "lost": ([0, 1],),
    "expected": (8,),
    "up": (False,),
    "call": ("nvmlInit",),
    "symbol_error": (0, 10**9),
    "recovery_action": (3,),
}  # fmt: skip


def random_signal(chance: random.Random, number: int) -> Signal:
    """Return any signal that an attacker could think of."""
    kind = chance.choice([*KINDS, "approve", "release"])

    def maybe(share: float, *values: Any) -> Any:
        return chance.choice(values) if chance.random() < share else None

    value = chance.choice([79, 48, 94, 31, 119, 154, 0, 1, -9, 500, *PHASES, "on", "off", None])
    keys = chance.sample(list(VALUES), chance.randrange(0, 7))
    node = maybe(0.7, *NODES)
    return Signal(
        t=chance.uniform(0, 100),
        kind=kind,
        node=ATTACKER if chance.random() < 0.4 else node,
        gpu=maybe(0.4, 0, 1, 7),
        uuid=maybe(0.2, "GPU-n1", "GPU-n4"),
        nic=maybe(0.3, "mlx5_0", "mlx5_1"),
        port=maybe(0.2, 1),
        switch=maybe(0.1, "leaf-0", "leaf-1"),
        mount=maybe(0.3, "/ckpt"),
        server=maybe(0.2, "nfs1"),
        job=maybe(0.6, "shared", "foreign", "fake", f"fake{number}"),
        rank=maybe(0.6, *range(-1, 7)),
        witness=maybe(0.02, "w1"),
        source=maybe(0.5, "agent", "launcher", "processes", "operator", "witness", "kmsg"),
        value=value,
        data={key: chance.choice(VALUES[key]) for key in keys},
        text=maybe(0.3, "NVRM: Xid (PCI:0000:3b:00): 79, GPU has fallen off the bus"),
        id=signal_id(chance.choice(NODES), "b", 1, chance.choice([number, 10**9])),
    )


def ill_typed(chance: random.Random, signal: Signal) -> Signal:
    """Return a signal that the attacker may send, but with values that no agent sends."""
    fields = PAYLOADS[signal.kind].__struct_fields__ if signal.kind in PAYLOADS else ()
    data = {key: chance.choice(VALUES[key]) for key in fields if key in VALUES and key != "over"}
    for key in chance.sample([*fields, "members", "other"], 2):
        data[key] = chance.choice(ILL_TYPED)
    signal = replace(signal, node=ATTACKER, source="agent", data=data)
    if chance.random() < 0.3:
        field = chance.choice(["t", "value", "value", "gpu", "rank", "job", "nic", "id"])
        signal = replace(signal, **{field: chance.choice(ILL_TYPED)})
    return signal


def joining(chance: random.Random) -> list[Signal]:
    """Return a claim to a rank of the foreign job, and the end of that rank."""
    rank = chance.choice([0, 3, 4, 4])
    slots = [*FOREIGN.slots[:rank], (ATTACKER, 0), *FOREIGN.slots[rank + 1 :]]
    own = {"members": [[rank, 0]], "world": chance.choice([1, 4, 5])}
    claim: Any = chance.choice([{"slots": slots}, own, {"slots": slots, **own}, {}])
    attempt = chance.choice([1, 1, 2])
    data = {**START, "attempt": attempt, "base": 1}
    source = chance.choice(["launcher", "agent"])
    return [
        Signal(t=0, kind="job", job="foreign", value=attempt, source=source, data=data | claim),
        Signal(t=0, kind="process_exit", job="foreign", rank=rank, value=-9, data=data),
    ]


def many_names(kind: str, first: int, count: int) -> list[Signal]:
    """Return signals about invented jobs."""
    data = {"slots": [[ATTACKER, 0]], "state": "committed"}
    return [
        Signal(t=0, kind=kind, job=f"fake{number}", value=1, source="launcher", data=data)
        for number in range(first, first + count)
    ]


def random_request(chance: random.Random, number: int) -> list[Signal]:
    """Return the signals of one request."""
    choice = chance.random()
    if choice < 0.002:
        return many_names(chance.choice(["job", "step", "snapshot"]), 2000 * number, 1100)
    if choice < 0.04:
        return joining(chance)
    signal = random_signal(chance, number)
    # With the highest number, all later signals of that sender would count as repeated.
    if chance.random() < 0.9:
        signal = replace(signal, id=signal_id(ATTACKER, "own", 1, number))
    if choice < 0.1:
        signal = replace(signal, kind="job", job="fake", value=number)
    return [ill_typed(chance, signal) if choice < 0.4 else signal]


class _RecordingLedger(SqliteLedger):
    votes: list[Vote]

    async def put_votes(self, votes: list[Vote | WitnessView]) -> None:
        self.votes += [vote for vote in votes if isinstance(vote, Vote)]
        await super().put_votes(votes)


def _settings(folder: Path, style: str) -> str:
    text = watch_settings(folder, free_members(1), own_credentials=True)
    text += '[policy]\nmode = "act"\n'
    for index, node in enumerate(NODES):
        leaf = f'"leaf-{index // 3}"'
        text += (
            f'[[fleet.nodes]]\nnode = "{node}"\nrack = "r{index // 3}"\ngpus = 2\n'
            f'address = "10.0.0.{index}"\nuuids = ["GPU-{node}", "GPU-{node}b"]\n'
            f'nics = {{ mlx5_0 = {leaf}, mlx5_1 = {leaf} }}\nmounts = {{ "/ckpt" = "nfs1" }}\n'
        )
    for job in (SHARED, FOREIGN) if style == "site" else ():
        text += f'[[fleet.jobs]]\njob = "{job.job}"\nslots = {[*map(list, job.slots)]}\n'
    return text


class AttackedSite:
    """A whole witness that leads, and gets all signals over HTTP. Its time passes in `live`.

    Attributes:
        hangs: the attacker's ranks no longer take part in their job.
        answers: number of answers by HTTP status.
    """

    def __init__(self, folder: Path, style: str) -> None:
        make_secrets(folder, NODES)
        (folder / "site.toml").write_text(_settings(folder, style))
        self.config = read_config(folder / "site.toml")
        self.clock = SteppedClock()
        self.votes: list[Vote] = []
        self.hangs = False
        self.answers: Counter[int] = Counter()
        self._tokens = {node: self.config.get(SecuritySection).issue(node).token for node in NODES}
        self.foreign_key = "foreign" if style == "site" else "foreign@77"
        self._style = style
        self._beats = 0

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the witness, with what it has stored if it ran before."""
        ledger = _RecordingLedger(self.config.get(LedgerSection))
        ledger.clock = self.clock
        ledger.votes = self.votes
        witness = self.witness = Witness(self.config, "w1", ledger)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(patch("detectors.ledger.sqlite.time", self.clock))
            await ledger.open()
            stack.push_async_callback(ledger.close)
            stack.push_async_callback(witness.journal.close)
            stack.push_async_callback(witness.engine.stored)
            await witness._recall()
            await witness._listen(stack)
            self._http = await stack.enter_async_context(aiohttp.ClientSession())
            await witness.leader._take_over()
            writing = asyncio.create_task(witness.engine.run())
            stack.callback(writing.cancel)
            yield
            assert not writing.done(), writing.exception()
            await witness.memory.save()
            await ledger.resign("leader", witness.holder)

    async def start_jobs(self) -> None:
        """Let the honest nodes describe their jobs, and train until these have a pace."""
        for job in (SHARED, FOREIGN) if self._style != "site" else ():
            for node in dict(job.slots):
                await self.send(node, [self._description(job, node)])
        for _ in range(10):
            await self.live()

    def _description(self, job: Job, node: str) -> Signal:
        members = [[rank, gpu] for rank, (name, gpu) in enumerate(job.slots) if name == node]
        own = {"members": members, "world": len(job.slots)}
        styles: dict[str, tuple[str, Any]] = {
            "launcher": ("launcher", {"slots": job.slots}),
            "slurm": ("processes", {"slots": job.slots}),
            "members": ("agent", own),
            "elastic": ("agent", {**own, "base": 1}),
        }
        source, data = styles[self._style]
        return Signal(t=0, kind="job", job=job.job, value=1, source=source, data=START | data)

    async def live(self) -> None:
        """Let a second pass in which everything goes on, except the shared job if it `hangs`."""
        witness = self.witness
        now = self.clock.now = self.clock.now + 1.0
        self._beats += 1
        for node in NODES:
            witness._on_heartbeats([Heartbeat(1, node, "b", 1, self._beats, 0.0, 0.0)])
            if signals := list(self._progress(node)):
                assert await self.send(node, signals) == 200 or node == ATTACKER
        for signal in witness.rights.advance(now):
            witness._on_signal(signal)
        witness.engine.advance()
        await witness.controls.read()
        lease = await witness.ledger.acquire("leader", witness.holder)
        assert lease is not None
        witness.leader.term = lease.term
        await witness.leader._work()

    def _progress(self, node: str) -> Iterator[Signal]:
        """Yield steps of a node's ranks, or that they wait for the attacker's in a collective."""
        step = {"step_s": 1.0, "compute_s": 0.8, "wait_s": 0.1, "loss": 2.0}
        record = {"enqueued": 500, "started": 500, "completed": 499, "op": "all_reduce"}
        for job in (SHARED, FOREIGN):
            for rank in (rank for rank, (name, _) in enumerate(job.slots) if name == node):
                signal = Signal(t=0, kind="step", job=job.job, rank=rank)
                if job is FOREIGN or not self.hangs:
                    yield replace(signal, value=self._beats, data=step)
                elif node != ATTACKER:
                    yield replace(signal, kind="flight_record", data={"default": record})

    async def send(self, node: str, signals: list[Signal] | bytes, sent: str = "0") -> int:
        """Post signals with a node's credential. Return the status."""
        async with self._http.post(
            f"{self.witness.member.url}/v1/signals",
            data=signals if isinstance(signals, bytes) else encode_batch(signals),
            headers={"Authorization": f"Bearer {self._tokens[node]}", SENT_HEADER: sent},
        ) as answer:
            await answer.read()
        self.answers[answer.status] += 1
        return answer.status

    def harm(self) -> Iterator[str]:
        """Yield what has happened to the witness, and to what is not the attacker's."""
        for vote in self.votes:
            names = vote.subject
            if vote.verdict is not Verdict.FAULTY or vote.response not in ("drain", "restart"):
                continue
            nodes = {names.node, *(vote.details.nodes or ())} - {None}
            if not nodes <= {ATTACKER} or names.job == self.foreign_key or not (nodes or names.job):
                yield f"vote {vote.key}: {vote.reason}"
        witness: Any = self.witness
        if witness.engine.errors or self.answers[500]:
            yield "internal errors"
        tables = {
            "runner": witness.engine.jobs,
            "engine": witness.engine._engine.cluster.jobs,
            "council": witness.leader._council.cluster.jobs,
            "history": witness.recent_state.jobs,
        }
        for name, jobs in tables.items():
            job = jobs.get(self.foreign_key)
            if job is None or (job.slots, job.attempt) != (FOREIGN.slots, 1):
                yield f"the {name} lost or changed the foreign job"


async def attack(folder: Path, seed: int, count: int, style: str, *, hangs: bool) -> list[str]:
    """Send `count` random requests, the last fifth to a restarted witness. Return the harm.

    Args:
        hangs: the attacker also holds up the job in which it takes part.
    """
    chance = random.Random(seed)
    site = AttackedSite(folder, style)
    harm: list[str] = []
    for numbers in (range(count * 4 // 5), range(count * 4 // 5, count)):
        async with site.running():
            if numbers.start == 0:
                await site.start_jobs()
            site.hangs = hangs
            for number in numbers:
                sent = chance.choice(["nan", "inf", "-inf", "1e299", *["0"] * 40])
                await site.send(ATTACKER, random_request(chance, number), sent)
                if chance.random() < 0.1:
                    await site.live()
            await site.live()
            harm += site.harm()
    return harm
