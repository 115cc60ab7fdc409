"""Generate two weeks of history for the demo's site, so that its report has something to show."""

import random
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from detectors.ledger import make_ledger
from detectors.ledger.protocol import Commit, LeaderState
from detectors.witness.history.coverage_log import CoverageSpan
from detectors.witness.history.files import HistoryFiles
from detectors.witness.history.job_time import INTERVALS_MAX, Account, UsageInterval, Use
from detectors.witness.history.node_log import NodeLogEntry
from detectors.witness.history.outages import find_outages
from detectors.witness.leading.ledger_writes import LedgerWrites
from outrider.catalogue import FAULTS
from outrider.config.ledger import LedgerSection
from outrider.config.site import Config
from outrider.config.witness import WitnessSection
from outrider.incidents import (
    Action,
    ActionName,
    ActionTarget,
    ChangeDetails,
    Evidence,
    IncidentChange,
    NodeTarget,
    OperatorEvent,
    RestartTarget,
    State,
    short_hash,
)
from outrider.signals import Subject

DAYS: Final = 14
#: Far above a real site's, which is about 0.0065.
FAILURES_PER_NODE_DAY: Final = 0.02
REPAIR_SECONDS: Final = (2 * 3600.0, 40 * 3600.0)
HOLDER: Final = "demo"
#: Part of the demo's configuration, for the report's totals by team.
TEAMS: Final = """[[security.teams]]
name = "language"
jobs = ["llm-*", "moe-*"]

[[security.teams]]
name = "perception"
jobs = ["vision"]

[[security.teams]]
name = "evaluation"
jobs = ["eval"]
"""


class PastFault(NamedTuple):
    """A kind of fault: the time until it is confirmed, the work that is repeated, its Xid."""

    fault: str
    detect_seconds: float
    redo_seconds: float = 0.0
    xid: int | None = None


KINDS: Final = (
    PastFault("gpu.fallen_off_bus", 0.4, xid=79),
    PastFault("gpu.fallen_off_bus", 0.6, xid=79),
    PastFault("gpu.ecc_uncontained", 0.5, xid=95),
    PastFault("node.lost", 35.0),
    PastFault("job.hang", 600.0),
    PastFault("job.loss_nan", 4.0, 900.0),
)


class PastJob(NamedTuple):
    """A job of the demo, as far as its past depends on it."""

    nodes: list[str]
    step_seconds: float


class Past:
    """The history and the ledger writes of a past that ends now."""

    def __init__(self, chance: random.Random, gpus: int) -> None:
        self.intervals: list[UsageInterval] = []
        self.accounts: list[Account] = []
        self.entries: list[NodeLogEntry] = []
        self.writes: list[LedgerWrites] = []
        self._chance = chance
        self._gpus = gpus
        self._now = time.time()
        self.coverage = CoverageSpan(
            begin=self._now - DAYS * 86_400, end=self._now, is_complete=True
        )

    def add_job(self, job: str, nodes: list[str], step_seconds: float) -> None:
        """Let a job train and fail. Its second node fails more often than the others."""
        chance = self._chance
        wall = self._now - DAYS * 86_400

        def spend(use: Use, seconds: float) -> float:
            end = min(wall + seconds, self._now)
            gpus = len(nodes) * self._gpus
            self.intervals.append(UsageInterval(job=job, begin=wall, end=end, gpus=gpus, use=use))
            return end

        wall = spend("start", 300.0)
        while True:
            seconds = chance.expovariate(FAILURES_PER_NODE_DAY * len(nodes) / 86_400)
            if wall + seconds > self._now - 3600:
                spend("train", self._now - wall)
                self._add_account(job, step_seconds)
                return
            wall = spend("train", seconds)
            kind = chance.choice(KINDS)
            node = nodes[1] if chance.random() < 0.25 else chance.choice(nodes)
            restart_seconds = chance.uniform(120, 420)
            resolving = self._add_incident(job, node, kind, wall, restart_seconds)
            wall = spend("restart", kind.detect_seconds + restart_seconds)
            stop = self.intervals[-1]
            stop.started = wall - 0.8 * restart_seconds
            stop.steps_lost = round(kind.redo_seconds / step_seconds)
            if kind.redo_seconds:
                wall = spend("redo", kind.redo_seconds)
            own = self.intervals[self.intervals.index(stop) :]
            resolving.add_outage(*find_outages(own, resolving.records.values()))

    def _add_account(self, job: str, step_seconds: float) -> None:
        """Leave the job's account open, as a witness does that is restarted.

        The witnesses then book the time of their own start as training, because the job's step
        has advanced meanwhile.
        """
        own = [interval for interval in self.intervals if interval.job == job]
        gpus = own[0].gpus
        account = Account(
            job=job,
            began=own[0].begin,
            until=self._now,
            seen=self._now,
            gpus=int(gpus),
            launch="",
            attempt=1,
            step=0,
            best=0,
            intervals=[step_seconds] * INTERVALS_MAX,
            trained=gpus * sum(part.end - part.begin for part in own if part.use == "train"),
            counted=gpus * (self._now - own[0].begin),
        )
        self.accounts.append(account)

    def _add_incident(
        self, job: str, node: str, kind: PastFault, began: float, restart_seconds: float
    ) -> LedgerWrites:
        """Add an incident, and return the turn in which it is resolved."""
        name = short_hash(job, began)
        entry = FAULTS[kind.fault]
        is_of_job = kind.fault.startswith("job.")
        gpu = self._chance.randrange(self._gpus) if kind.xid else None
        subject = Subject(job=job) if is_of_job else Subject(node=node, gpu=gpu)
        confirmed = began + kind.detect_seconds
        text = "Invented for the demo's past."
        evidence = Evidence(
            t=began, kind="node_report", subject=subject, effect="confirm", text=text
        )

        def change(t: float, state: State) -> IncidentChange:
            return IncidentChange(
                t=t,
                event="confirmed" if state is State.CONFIRMED else "resolved",
                incident=name,
                fault=kind.fault,
                culprit="app" if is_of_job else "gpu" if kind.xid else "node",
                subject=subject,
                response="restart",
                repair=entry.repair,
                layers=("hardware",),
                votes={},
                evidence=(evidence,),
                explanation=text,
                details=ChangeDetails(
                    incarnation="past", state=state, since=confirmed, decisive=True, jobs=[job]
                ),
            )

        def order(action: ActionName, target: ActionTarget) -> Action:
            return Action(
                t=confirmed,
                decision_id=short_hash(name, action),
                incident=name,
                action=action,
                target=target,
                fence=0,
                deadline_seconds=1.0,
            )

        writes = self._turn(confirmed)
        writes.add_decision(change(confirmed, State.CONFIRMED))
        if not is_of_job:
            writes.add_decision(order("quarantine", NodeTarget(node=node)))
        writes.add_decision(order("restart", RestartTarget(job=job, attempt=1)))
        resolved = confirmed + restart_seconds
        resolving = self._turn(resolved)
        resolving.add_decision(change(resolved, State.RESOLVED))
        if not is_of_job:
            repaired = min(self._now, resolved + self._chance.uniform(*REPAIR_SECONDS))
            release = OperatorEvent(kind="release", target=node, who="demo", reason="repaired")
            self._turn(repaired).add_command(release)
        if kind.xid:
            values: dict[str, int | str] = {"code": str(kind.xid)}
            self.entries.append(
                NodeLogEntry(node=node, wall=began, kind="xid", gpu=gpu, text=text, values=values)
            )
        return resolving

    def _turn(self, wall: float) -> LedgerWrites:
        state = LeaderState(fence=0, council=None, verdicts={}, claims={})
        records = self.writes[-1].records if self.writes else {}
        self.writes.append(LedgerWrites(state, records, {}, wall, wall, 1.0))
        return self.writes[-1]


async def write_past(config: Config, jobs: Mapping[str, PastJob], gpus: int) -> None:
    """Write a past into a new site's ledger and histories."""
    past = Past(random.Random(1), gpus)  # noqa: S311 - faults, not secrets
    for name, job in jobs.items():
        past.add_job(name, job.nodes, job.step_seconds)
    section = config.get(WitnessSection)
    for member in section.members:
        files = HistoryFiles(Path(section.state_dir) / member.name / "history")
        files.write(
            past.intervals, past.entries, msgspec.json.encode(past.accounts), [past.coverage]
        )
    turns = sorted(past.writes, key=lambda writes: writes.now)
    ledger = make_ledger(config.get(LedgerSection))
    await ledger.open()
    try:
        lease = await ledger.acquire("leader", HOLDER)
        assert lease is not None  # no witness has started yet
        commit = Commit(
            term=lease.term,
            fence_before=0,
            fence=0,
            incidents=tuple(incident for writes in turns for incident in writes.incidents),
            audit=tuple(entry for writes in turns for entry in writes.audit),
        )
        await ledger.commit(commit, HOLDER)
        await ledger.resign("leader", HOLDER)
    finally:
        await ledger.close()
