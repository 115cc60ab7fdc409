"""Generate the faults and service failures of one chaos run, and their times, from its seed."""

import random
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

WITNESSES: Final = ("w1", "w2", "w3")
DELIVERERS: Final = ("d1", "d2")
SERVICES: Final = (*WITNESSES, *DELIVERERS)
#: Job -> the node of each rank at the start.
JOBS: Final = {"j1": ("n1", "n2"), "j2": ("n3", "n4")}
SPARES: Final = ("n5", "n6", "n7")
NODES: Final = (*(node for nodes in JOBS.values() for node in nodes), *SPARES)
#: Faults begin within this time, seconds: close enough to meet each other's recovery.
FAULTS_SECONDS: Final = 8.0
#: Durations of failures: around a lease (3 s), a heartbeat's time-out (4 s), a vote's life (10 s).
FAILURE_SECONDS: Final = (0.3, 1.0, 2.5, 4.0, 7.0, 13.0)
#: Restarts of one job that the site allows: more than the faults of a run need.
RESTARTS_MAX: Final = 8
#: Share of the runs that end with a job that is down.
OUTAGE_SHARE: Final = 0.4


class ChaosFaultKind(StrEnum):
    """What happens to a rank, or to its node."""

    RANK_KILLED = "rank_killed"
    GPU_LOST = "gpu_lost"
    #: The rank dies, and the Xid that explains it arrives while the job is being restarted.
    LATE_XID = "late_xid"
    NODE_LOST = "node_lost"
    #: Heartbeats are lost while the job steps: nothing may be done.
    JITTER = "jitter"


class FailureKind(StrEnum):
    """What happens to Outrider."""

    KILLED = "killed"
    STOPPED = "stopped"
    CUT_FROM_NODES = "cut_from_nodes"
    CUT_FROM_LEDGER = "cut_from_ledger"
    LEDGER_DOWN = "ledger_down"
    LEDGER_FULL = "ledger_full"
    #: Writes take effect, but their writers may not learn it.
    LEDGER_ANSWERS_LOST = "ledger_answers_lost"
    LEDGER_DELETED = "ledger_deleted"
    LEDGER_RESTORED = "ledger_restored"
    RECEIVER_DOWN = "receiver_down"
    RECEIVER_ANSWERS_LOST = "receiver_answers_lost"


class Obstacle(StrEnum):
    """Why a job is not restarted."""

    LIMIT = "limit"
    PAUSE = "pause"
    MAINTENANCE = "maintenance"
    APPROVAL = "approval"
    ORDER_REJECTED = "order_rejected"
    #: The scheduler accepts the order and does nothing.
    ORDER_IGNORED = "order_ignored"


#: Failures of single services -> those that they can hit.
_TARGET_SERVICES: Final = {
    FailureKind.KILLED: SERVICES,
    FailureKind.STOPPED: SERVICES,
    FailureKind.CUT_FROM_NODES: WITNESSES,
    FailureKind.CUT_FROM_LEDGER: SERVICES,
}
#: How often a failure is drawn; others: 1.
_WEIGHTS: Final = {
    FailureKind.KILLED: 5.0,
    FailureKind.STOPPED: 2.0,
    FailureKind.LEDGER_DELETED: 0.4,
    FailureKind.LEDGER_RESTORED: 0.4,
}


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault of the cluster. `t`: seconds after the site is ready."""

    t: float
    kind: ChaosFaultKind
    job: str
    rank: int


@dataclass(frozen=True, slots=True)
class PlannedFailure:
    """A failure of Outrider. `services`: those that it hits; empty: it is not about services."""

    t: float
    kind: FailureKind
    seconds: float
    services: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedOutage:
    """A job that is not restarted.

    Attributes:
        hangs: its ranks hang on a broken GPU, whose node is then released; else they all die.
        false_alarm: an operator calls its incidents a false alarm.
        failures: of Outrider, timed from the closing of the cause.
    """

    job: str
    obstacle: Obstacle
    hangs: bool
    false_alarm: bool
    closed_after_seconds: float
    failures: tuple[PlannedFailure, ...]


@dataclass(frozen=True, slots=True)
class ChaosPlan:
    """One run. `outage`: follows when all is well again."""

    seed: int
    faults: tuple[PlannedFault, ...]
    failures: tuple[PlannedFailure, ...]
    outage: PlannedOutage | None = None


def make_plan(seed: int) -> ChaosPlan:
    """Draw one to three faults, and two to seven failures close to them."""
    chance = random.Random(seed)  # noqa: S311
    faults = [
        PlannedFault(
            chance.uniform(0.0, FAULTS_SECONDS), kind, chance.choice([*JOBS]), chance.randrange(2)
        )
        for kind in chance.sample([*ChaosFaultKind], chance.randint(1, len(SPARES)))
    ]
    weights = [_WEIGHTS.get(kind, 1.0) for kind in FailureKind]
    failures = []
    for kind in chance.choices([*FailureKind], weights, k=chance.randint(2, 7)):
        # A fault is acknowledged, decided and delivered within milliseconds: aim at these, too.
        delay = chance.uniform(*chance.choice(((-3.0, 0.0), (0.0, 0.45), (0.0, 3.0), (0.0, 13.0))))
        hit = _TARGET_SERVICES.get(kind, ())
        services = chance.sample(hit, chance.choice((1, 2, 3, len(hit)))) if hit else ()
        t = max(0.0, chance.choice(faults).t + delay)
        failures.append(PlannedFailure(t, kind, chance.choice(FAILURE_SECONDS), (*services,)))
    return ChaosPlan(seed, (*faults,), (*failures,), _draw_outage(chance))


def _draw_outage(chance: random.Random) -> PlannedOutage | None:
    if chance.random() >= OUTAGE_SHARE:
        return None
    hangs = chance.random() < 0.5
    failures = [
        PlannedFailure(
            chance.uniform(0.0, 15.0),
            chance.choice((FailureKind.KILLED, FailureKind.KILLED, FailureKind.STOPPED)),
            chance.choice(FAILURE_SECONDS),
            (*chance.sample(WITNESSES, chance.randint(1, len(WITNESSES))),),
        )
        for _ in range(chance.randint(0, 2))
    ]
    return PlannedOutage(
        job=chance.choice([*JOBS]),
        obstacle=chance.choice([*Obstacle]),
        hangs=hangs,
        false_alarm=not hangs or chance.random() < 0.5,
        closed_after_seconds=chance.choice((8.0, 40.0)),
        failures=(*failures,),
    )
