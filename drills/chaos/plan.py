"""Draw a run in which Outrider itself fails, within seconds of faults of the cluster."""

import random
from typing import Final

from drills.chaos.story import (
    SERVICES,
    WITNESSES,
    Event,
    FailureKind,
    JobSpec,
    Kind,
    Obstacle,
    PlannedFailure,
    PlannedOutage,
    Story,
)

JOBS: Final = ("j1", "j2")
SPARES: Final = ("n5", "n6", "n7")
NODES: Final = ("n1", "n2", "n3", "n4", *SPARES)
#: Faults begin within this time, seconds: close enough to meet each other's recovery.
FAULTS_SECONDS: Final = 8.0
#: Durations of failures: around a lease (3 s), a heartbeat's time-out (4 s), a vote's life (10 s).
FAILURE_SECONDS: Final = (0.3, 1.0, 2.5, 4.0, 7.0, 13.0)
#: Restarts of one job that the site allows: more than the faults of a run need.
RESTARTS_MAX: Final = 8
#: Share of the runs that end with a job that is down.
OUTAGE_SHARE: Final = 0.4
#: The faults that are drawn, and their names in reports.
FAULT_NAMES: Final = {
    Kind.RANK_KILLED: "rank_killed",
    Kind.GPU_LOST: "gpu_lost",
    Kind.LATE_XID: "late_xid",
    Kind.POWER_LOST: "node_lost",
    Kind.JITTER: "jitter",
}
#: How long heartbeats are lost, seconds.
JITTER_SECONDS: Final = 6.0
#: The hard limit is short, so that runs are cheap. Only a planned outage meets the limit on
#: restarts, or a fault that needs an approval.
_SETTINGS: Final = (
    "[detection]\nhard_limit_seconds = 12.0\n"
    f"[policy]\njob_restarts_max = {RESTARTS_MAX}\ncrash_loop_attempts = 0\n"
    "node_failure_seconds = 0.0\n"
    '[policy.faults."job.oom"]\nmode = "advise"\n'
    '[policy.faults."gpu.ecc_uncontained"]\nmode = "advise"\n'
)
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


def make_plan(seed: int) -> Story:
    """Draw one to three faults, and two to seven failures close to them."""
    chance = random.Random(seed)  # noqa: S311
    faults = [
        Event(
            chance.uniform(0.0, FAULTS_SECONDS),
            kind,
            chance.choice(JOBS),
            chance.randrange(2),
            JITTER_SECONDS,
        )
        for kind in chance.sample([*FAULT_NAMES], chance.randint(1, len(SPARES)))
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
    return Story(
        seed=seed,
        scheduler="webhook",
        nodes=NODES,
        jobs=tuple(JobSpec(label=name, name=name) for name in JOBS),
        events=tuple(faults),
        failures=tuple(failures),
        outage=_draw_outage(chance),
        spares=SPARES,
        settings=_SETTINGS,
        survivors_exit=False,
    )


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
        job=chance.choice(JOBS),
        obstacle=chance.choice([*Obstacle]),
        hangs=hangs,
        false_alarm=not hangs or chance.random() < 0.5,
        closed_after_seconds=chance.choice((8.0, 40.0)),
        failures=(*failures,),
    )
