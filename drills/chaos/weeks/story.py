"""Generate the events of one simulated week, and their times, from its seed."""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

NODES: Final = ("n1", "n2", "n3", "n4", "n5", "n6")
#: Nodes that a job trains on. On Slurm a job with launchers also takes a spare, if one is free.
JOB_NODES: Final = 2
#: Pauses between two events: some meet the recovery from the last, others a job that trains.
GAP_SECONDS: Final = (0.5, 2.0, 6.0, 20.0, 50.0)
#: Durations of events that end by themselves.
LASTS_SECONDS: Final = (5.0, 20.0, 60.0, 150.0)


class Kind(StrEnum):
    """An event. It concerns the node of one rank of a job, or the job, or the site."""

    RANK_KILLED = "a rank is killed"
    GPU_LOST = "a GPU falls off the bus"
    POWER_LOST = "a node loses power"
    NODE_CRASHES_RANKS = "a node begins to crash its ranks, without an Xid"
    JOB_HANGS = "the job hangs"
    SPARE_BREAKS = "a free node breaks unnoticed"
    STORAGE_HANGS = "the file system hangs"
    LATE_REPORTS = "a node's reports are delayed"

    DRAIN = "an administrator drains a node"
    SUSPEND = "the job is suspended"
    PREEMPT = "the job is pre-empted"
    CANCEL = "the job is cancelled, and later submitted again"
    COMPETITOR = "another job takes all idle nodes"
    SCHEDULER_DOWN = "the scheduler does not answer"

    MOVE = "an operator moves the job off a node"
    SAVE = "an operator asks for a snapshot"
    RESTART = "an operator restarts the job"
    PAUSE = "an operator pauses Outrider"

    LEADER_KILLED = "two witnesses and a deliverer are killed"
    SITE_DOWN = "all services of Outrider are down"
    LEDGER_DOWN = "the ledger is down"


#: Events after which a page is justified.
FAULTS: Final = frozenset(
    {
        Kind.RANK_KILLED,
        Kind.GPU_LOST,
        Kind.POWER_LOST,
        Kind.NODE_CRASHES_RANKS,
        Kind.JOB_HANGS,
        Kind.STORAGE_HANGS,
    }
)
#: How often an event is drawn; others: 1.
_WEIGHTS: Final = {Kind.RANK_KILLED: 3.0, Kind.GPU_LOST: 4.0, Kind.POWER_LOST: 2.0}


@dataclass(frozen=True, slots=True)
class WeekEvent:
    """An event at `t` seconds after the jobs first train. Some last for `seconds`."""

    t: float
    kind: Kind
    job: str
    rank: int
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Story:
    """One week.

    Attributes:
        scheduler: `slurm` or `kubernetes`.
        jobs: name -> whether it runs under `outrider run`.
        lists_spares: `[fleet]` names the last two nodes as spares.
        checks_spares: the site has a check that finds broken spares.
        survivors_exit: ranks notice a peer's exit, as with Gloo; else they hang, as with NCCL.
        repair_seconds: how long the repair of a node takes.
    """

    seed: int
    scheduler: str
    jobs: dict[str, bool]
    events: tuple[WeekEvent, ...]
    lists_spares: bool = False
    checks_spares: bool = False
    survivors_exit: bool = True
    repair_seconds: float = 60.0


def make_story(seed: int) -> Story:
    """Draw a week."""
    chance = random.Random(f"week {seed}")  # noqa: S311
    scheduler = chance.choice(["slurm", "slurm", "kubernetes"])
    names = ["llm", "vit"][: chance.choice([1, 1, 2])]
    jobs = {name: scheduler == "kubernetes" or chance.random() < 0.7 for name in names}
    kinds = list(Kind)
    weights = [_WEIGHTS.get(kind, 1.0) for kind in kinds]
    events = []
    t = 0.0
    for kind in chance.choices(kinds, weights, k=chance.randint(3, 8)):
        t += round(chance.choice(GAP_SECONDS) * chance.uniform(0.7, 1.3), 1)
        job = chance.choice(names)
        rank = chance.randrange(JOB_NODES)
        events.append(WeekEvent(round(t, 1), kind, job, rank, chance.choice(LASTS_SECONDS)))
    return Story(
        seed=seed,
        scheduler=scheduler,
        jobs=jobs,
        events=tuple(events),
        lists_spares=chance.random() < 0.5,
        checks_spares=chance.random() < 0.3,
        survivors_exit=chance.random() < 0.5,
        repair_seconds=chance.choice([30.0, 100.0, 250.0]),
    )


def shrink(story: Story, still_fails: Callable[[Story], bool]) -> Story:
    """Return the story without the events and jobs that its failure does not need."""
    for index in reversed(range(len(story.events))):
        shorter = replace(story, events=story.events[:index] + story.events[index + 1 :])
        if still_fails(shorter):
            story = shorter
    needed = {event.job for event in story.events}
    fewer = replace(story, jobs={job: how for job, how in story.jobs.items() if job in needed})
    return fewer if fewer.jobs and fewer != story and still_fails(fewer) else story
