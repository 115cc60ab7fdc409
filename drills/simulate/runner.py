"""Run a simulation: draw the timeline, play its episodes, score them and add up.

The timeline has all faults and disturbances of the simulated time, grouped into episodes.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final, Literal

import msgspec
import numpy as np

from drills.simulate import baselines, faults
from drills.simulate.cell import Cell, build_cell, node_name
from drills.simulate.episode import LEAD_SECONDS, T0, Episode
from drills.simulate.heartbeats import OutageKind
from drills.simulate.jitter import Jitter, load_jitter
from drills.simulate.mix import Mix, load_mix
from drills.simulate.options import Options
from drills.simulate.record import EpisodeRecord
from drills.simulate.report import DetectorTotals, young_for
from drills.simulate.scoring import score_baseline, score_outrider
from outrider.base.errors import InputError, OutriderError
from outrider.config.policy import Policy
from outrider.model.reliability import DAY_SECONDS

YEAR_DAYS: Final = 365.25
#: Events closer than this are played together: the engines still remember the first one.
TOGETHER_SECONDS: Final = 120.0
#: A freeze matters if the gap between heartbeats may reach the time-out. The gap is the freeze and
#: up to one interval; half a second more is for delays. Shorter freezes are skipped: only a lost
#: heartbeat on top, one path in a thousand, could make one witness late, and one decides nothing.
FREEZE_MARGIN_SECONDS: Final = 1.0 + 0.5
#: Most events of one run: a bound on memory and time.
EVENTS_MAX: Final = 5_000_000
#: How long an episode continues after a disturbance: a late incident or its end would come by then.
SETTLE_SECONDS = 8.0
#: What `--pause` stops -> the kind of outage.
PAUSE_KINDS: dict[str, OutageKind] = {
    "agent": "agent_stopped",
    "node": "processes_stopped",
    "host": "host_frozen",
}


@dataclass(frozen=True, slots=True)
class FleetEvent:
    """One event: a fault, a freeze, a run of lost heartbeats to one witness, or a pause.

    Attributes:
        t: seconds from the start of the simulation.
        fault: the fault class, else the same as `kind`.
        node: index of the node.
    """

    t: float
    kind: Literal["fault", "freeze", "loss", "pause"]
    fault: str
    node: int
    seconds: float = 0.0
    witness: int = 0


@dataclass(slots=True)
class Timeline:
    """All events of a simulation.

    Attributes:
        skipped: freezes that are too short to reach a deadline.
        lemons: nodes that fail more often than the others.
        stalled: seconds for which freezes held the job up.
    """

    events: list[FleetEvent]
    skipped: int
    lemons: int
    stalled: float


def draw_timeline(
    options: Options, mix: Mix, jitter: Jitter, policy: Policy, rng: np.random.Generator
) -> Timeline:
    """Draw all events.

    Raises:
        InputError: the rates make more events than one run can hold.
    """
    seconds = options.days * DAY_SECONDS
    rate = mix.rate if options.rate is None else options.rate
    if options.node_days * (rate / 1_000 + jitter.freezes_per_node_year / YEAR_DAYS) > EVENTS_MAX:
        raise InputError(
            f"--nodes times --days makes more than {EVENTS_MAX:,} events", key="--days"
        )
    weights, lemons = _weights(options, rng)
    events = _faults(options, mix, weights, rng, seconds)
    freezes, skipped, stalled = _freezes(options, jitter, policy, rng, seconds)
    events += freezes + _losses(options, jitter, policy, rng, seconds)
    events += [
        FleetEvent(t, "pause", "pause", member, length)
        for t, member, length in jitter.pauses
        if t < seconds and member < options.nodes
    ]
    events.sort(key=lambda event: (event.t, event.node))
    return Timeline(events, skipped, lemons, stalled)


def group_events(events: list[FleetEvent]) -> Iterator[list[FleetEvent]]:
    """Group events that are close in time; each group is an episode."""
    group: list[FleetEvent] = []
    last = -math.inf
    for event in events:
        if group and event.t - last > TOGETHER_SECONDS:
            yield group
            group = []
        group.append(event)
        last = max(last, event.t + event.seconds)
    if group:
        yield group


def _weights(
    options: Options, rng: np.random.Generator
) -> tuple[np.ndarray[tuple[int], np.dtype[np.float64]], int]:
    """Return each node's share of all faults, and the number of lemons.

    Lemons fail `lemon_factor` times as often as the others.
    """
    weights = np.ones(options.nodes)
    lemons = round(options.lemon_share * options.nodes) if options.lemon_factor > 1 else 0
    if lemons:
        weights[rng.choice(options.nodes, size=lemons, replace=False)] = options.lemon_factor
    return weights / weights.sum(), lemons


def _faults(
    options: Options,
    mix: Mix,
    weights: np.ndarray[tuple[int], np.dtype[np.float64]],
    rng: np.random.Generator,
    seconds: float,
) -> list[FleetEvent]:
    if not mix.classes:
        return []
    rate = mix.rate if options.rate is None else options.rate
    count = int(rng.poisson(options.node_days * rate / 1_000))
    times = rng.random(count) * seconds
    nodes = rng.choice(options.nodes, size=count, p=weights)
    kinds = rng.choice(len(mix.classes), size=count, p=mix.chances)
    shared = rng.random(count) < options.correlated_share
    return [
        FleetEvent(float(t), "fault", "domain.lost" if together else mix.classes[kind], int(node))
        for t, node, kind, together in zip(times, nodes, kinds, shared, strict=True)
    ]


def _freezes(
    options: Options, jitter: Jitter, policy: Policy, rng: np.random.Generator, seconds: float
) -> tuple[list[FleetEvent], int, float]:
    """Return freezes that may reach a deadline, the number of others, and the total time."""
    count = int(rng.poisson(options.node_days / YEAR_DAYS * jitter.freezes_per_node_year))
    lengths = jitter.freezes(rng, count)
    long = lengths >= policy.heartbeat_timeout - FREEZE_MARGIN_SECONDS
    times = rng.random(count) * seconds
    nodes = rng.integers(options.nodes, size=count)
    events = [
        FleetEvent(float(t), "freeze", "freeze", int(node), float(length))
        for t, node, length in zip(times[long], nodes[long], lengths[long], strict=True)
    ]
    return events, count - len(events), float(lengths.sum())


def _losses(
    options: Options, jitter: Jitter, policy: Policy, rng: np.random.Generator, seconds: float
) -> list[FleetEvent]:
    """Return runs of lost heartbeats that are long enough to make one witness late.

    With k heartbeats lost in a row the gap is k + 1 intervals; k is the least for which it reaches
    the time-out, with a chance of p^k for each heartbeat. A late heartbeat has the same effect as a
    lost one, so p is the chance of both.
    """
    missing = jitter.loss + jitter.burst
    if missing <= 0:
        return []
    run = max(1, math.ceil(policy.heartbeat_timeout / jitter.heartbeat - 1e-9) - 1)
    # Such runs begin at this rate, per second and path.
    rate = missing**run * (1 - missing) / jitter.heartbeat
    count = int(rng.poisson(rate * seconds * options.nodes * options.witnesses))
    return [
        FleetEvent(
            float(rng.random()) * seconds,
            "loss",
            "loss",
            int(rng.integers(options.nodes)),
            run * jitter.heartbeat + 0.01,
            int(rng.integers(options.witnesses)),
        )
        for _ in range(min(count, 100_000))
    ]


@dataclass(slots=True)
class Simulation:
    """One run: its options, the timeline that was drawn, and what has been counted so far."""

    options: Options
    policy: Policy
    mix: Mix
    jitter: Jitter
    timeline: Timeline
    totals: dict[str, DetectorTotals]
    episodes: int = 0
    heartbeats: int = 0
    signals: int = 0
    simulated_seconds: float = 0.0


def prepare(options: Options, policy: Policy) -> Simulation:
    """Check the options and draw the timeline.

    Raises:
        InputError: the mix or the jitter model is not known.
    """
    mix = load_mix(options.mix, faults.playable())
    jitter = load_jitter(options.jitter)
    if jitter.members > options.nodes:
        raise InputError(
            f"the scenario has {jitter.members} members (--nodes is {options.nodes})", key="--nodes"
        )
    if policy.mode is None:
        policy = msgspec.structs.replace(policy, mode="act")
    timeline = draw_timeline(options, mix, jitter, policy, np.random.default_rng(options.seed))
    rate = (mix.rate if options.rate is None else options.rate) * options.nodes / 1_000
    young = young_for(options, rate if mix.classes else 0.0)
    totals = {"outrider": DetectorTotals(options, young, emergency=True)}
    for name in baselines.NAMES:
        totals[name] = DetectorTotals(options, young, emergency=False)
    for detector in totals.values():
        detector.job_time.stalled = timeline.stalled
    return Simulation(options, policy, mix, jitter, timeline, totals)


def run(simulation: Simulation, on_progress: Callable[[int], None] = lambda _done: None) -> None:
    """Play every episode. `on_progress` gets the number of events that have been played."""
    done = 0
    for number, events in enumerate(group_events(simulation.timeline.events)):
        cell, record = _play(simulation, number, events)
        _score(simulation, number, events, cell, record)
        done += len(events)
        on_progress(done)


def play_again(simulation: Simulation, number: int) -> tuple[list[FleetEvent], EpisodeRecord]:
    """Play a single episode exactly as in the whole run.

    Raises:
        InputError: there are fewer episodes.
    """
    groups = list(group_events(simulation.timeline.events))
    if not 0 <= number < len(groups):
        raise InputError(f"must lie between 0 and {len(groups) - 1} (is {number})", key="--episode")
    return groups[number], _play(simulation, number, groups[number])[1]


def _play(
    simulation: Simulation, number: int, events: list[FleetEvent]
) -> tuple[Cell, EpisodeRecord]:
    options = simulation.options
    witnesses = tuple(f"w{index + 1}" for index in range(options.witnesses))
    victims = tuple(dict.fromkeys(node for event in events for node in _affected(options, event)))
    cell = build_cell(options, victims, witnesses)
    rng = np.random.default_rng([options.seed, number])
    episode = Episode(cell, simulation.policy, options, simulation.jitter, rng)
    for event in events:
        _inject(episode, event, T0 + event.t - events[0].t)
    try:
        record = episode.run()
    except Exception as error:
        # A bug in the detector or here; seed and episode make it repeatable.
        raise OutriderError(
            f"episode {number} of seed {options.seed} failed at {episode.now:.3f} s: "
            f"{type(error).__name__}: {error}; "
            f"repeat it with --episode {number} and the same options"
        ) from error
    return cell, record


def _affected(options: Options, event: FleetEvent) -> tuple[int, ...]:
    """Return the nodes that an event affects: one, or the whole rack."""
    if event.fault != "domain.lost":
        return (event.node,)
    first = event.node // options.rack * options.rack
    return tuple(range(first, min(first + options.rack, options.nodes)))


def _inject(episode: Episode, event: FleetEvent, t: float) -> None:
    """Prepare one event of the timeline in an episode."""
    node = node_name(event.node)
    options = episode.options
    match event.kind:
        case "fault":
            rack = tuple(node_name(index) for index in _affected(options, event))
            gpu = int(episode.rng.integers(options.gpus_per_node))
            victim = faults.Victim(node, gpu, int(episode.rng.integers(64)), rack)
            episode.inject(t, _play_fault, episode, event.fault, victim, t)
        case "freeze":
            episode.outage(node, "host_frozen", t, event.seconds)
        case "loss":
            episode.outage(node, "path_cut", t, event.seconds, frozenset({event.witness}))
        case "pause":
            episode.outage(node, PAUSE_KINDS[options.pause_kind], t, event.seconds)
    if event.kind != "fault":
        episode.extend(t + event.seconds + SETTLE_SECONDS)


def _play_fault(episode: Episode, fault: str, victim: faults.Victim, t: float) -> None:
    """Play a fault, unless it is one of the job and the job is stopped or being restarted."""
    if not (fault.startswith("job.") and episode.job.holds):
        faults.SCRIPTS[fault](episode, victim, t)


def _score(
    simulation: Simulation,
    number: int,
    events: list[FleetEvent],
    cell: Cell,
    record: EpisodeRecord,
) -> None:
    start = events[0].t - T0
    simulation.episodes += 1
    simulation.heartbeats += record.heartbeats
    simulation.signals += record.signals
    simulation.simulated_seconds += record.end - (T0 - LEAD_SECONDS)
    detections = baselines.detections(record, cell.members, simulation.jitter.heartbeat)
    scores = {"outrider": score_outrider(record)}
    for name in baselines.NAMES:
        scores[name] = score_baseline(
            record, detections[name], by_silence=name != "nccl_timeout_only"
        )
    fallback = [found.acted for found in scores["nccl_timeout_only"].faults]
    for name, score in scores.items():
        simulation.totals[name].add(number, start, score, fallback)
