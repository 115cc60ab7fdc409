"""Partitions and stalls of the monitoring itself: jobs are healthy and must not be restarted."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import numpy as np

from drills.simulate.cell import SPARES_MIN, build_cell, node_name
from drills.simulate.episode import T0, Episode
from drills.simulate.jitter import Jitter
from drills.simulate.options import Options
from drills.simulate.scoring import PAGE, confirmed_incidents
from outrider.catalogue.faults import RESPONSES
from outrider.config.policy import Policy

NODES: Final = 256
SECONDS: Final = 60.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """One partition or stall.

    Attributes:
        expect: fault classes that are right for it.
        incidents: right numbers of incidents at `page` or above.
    """

    name: str
    play: Callable[[Episode], None]
    expect: frozenset[str]
    incidents: tuple[int, ...] = (1,)
    witnesses: int = 3


@dataclass(frozen=True, slots=True)
class ScenarioResult:
    """`ok`: no restart, the right number of incidents, each of a right class."""

    ok: bool
    incidents: tuple[str, ...]
    restarts: int


def _rack(episode: Episode) -> None:
    for index in range(8, 16):
        episode.outage(node_name(index), "unreachable", T0, SECONDS)


def _switch(episode: Episode) -> None:
    """Cut off the management switch above four racks."""
    for index in range(32, 64):
        episode.outage(node_name(index), "unreachable", T0, SECONDS)


def _cut_inbound(episode: Episode) -> None:
    episode.cut_witness(0, T0, SECONDS, votes=False)


def _cut_witness(episode: Episode) -> None:
    episode.cut_witness(0, T0, SECONDS, votes=True)


def _split_view(episode: Episode) -> None:
    """Connect one witness to the first half of the fleet only, and the others to the second."""
    others = frozenset(range(1, len(episode.engines)))
    for index in range(NODES):
        episode.outage(
            node_name(index),
            "path_cut",
            T0,
            SECONDS,
            others if index < NODES // 2 else frozenset({0}),
        )


def _tenth_of_agents(episode: Episode) -> None:
    for index in range(0, NODES, 10):
        episode.outage(node_name(index), "agent_stopped", T0, SECONDS)


def _all_agents(episode: Episode) -> None:
    """Cut the whole management network: no heartbeat arrives, and no probe."""
    for index in range(NODES):
        episode.outage(node_name(index), "unreachable", T0, SECONDS)


def _stall(count: int) -> Callable[[Episode], None]:
    def play(episode: Episode) -> None:
        for index in range(count):
            episode.stall_witness(index, T0, 15.0)

    return play


BLIND: Final = frozenset({"monitor.blind", "monitor.witness_lost"})
SCENARIOS: Final = (
    Scenario("rack cut off, job steps", _rack, frozenset({"domain.lost", "path.broken"})),
    Scenario(
        "switch cut off (4 racks), job steps",
        _switch,
        frozenset({"domain.lost", "path.broken", "monitor.blind"}),
    ),
    Scenario("one witness hears no node", _cut_inbound, BLIND, (0, 1)),
    Scenario("one witness is cut off", _cut_witness, BLIND, (0, 1)),
    Scenario("one witness of five is cut off", _cut_witness, BLIND, (0, 1), witnesses=5),
    Scenario(
        "witnesses hear different halves",
        _split_view,
        BLIND | {"path.broken", "domain.lost"},
        (0, 1),
    ),
    Scenario("a tenth of the agents is silent", _tenth_of_agents, BLIND | {"agent.lost"}),
    Scenario("all agents are silent", _all_agents, BLIND),
    Scenario("one witness stalls 15 s", _stall(1), frozenset({"monitor.witness_lost"}), (0, 1)),
    Scenario("all witnesses stall 15 s", _stall(3), BLIND, (0, 1)),
)


def run_scenario(scenario: Scenario, seed: int = 1) -> ScenarioResult:
    """Play one scenario with 256 nodes, under jitter without freezes."""
    options = Options(nodes=NODES, gpus_per_node=1)
    witnesses = tuple(f"w{index + 1}" for index in range(scenario.witnesses))
    cell = build_cell(options, tuple(range(NODES)), witnesses, spares_max=SPARES_MIN)
    episode = Episode(
        cell, Policy(mode="act"), options, Jitter(name="J"), np.random.default_rng(seed)
    )
    scenario.play(episode)
    episode.extend(T0 + SECONDS + 20.0)
    record = episode.run()
    incidents = [
        change
        for change in confirmed_incidents(record, set())
        if RESPONSES.index(change.response) >= PAGE
    ]
    faults = {change.fault for change in incidents}
    restarts = sum(
        1
        for action in record.actions
        if action.refused is None and action.action in ("restart", "quarantine", "drain")
    )
    ok = restarts == 0 and len(incidents) in scenario.incidents and faults <= scenario.expect
    texts = tuple(f"{change.fault} {change.subject}" for change in incidents)
    return ScenarioResult(ok, texts, restarts)
