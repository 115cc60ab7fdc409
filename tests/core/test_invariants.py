"""Invariants of random scenarios; HYPOTHESIS_EXAMPLES sets their number."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from support.councils import successor_of

from detectors.core.leader.council import Council
from detectors.core.leader.stored_state import encode_state
from detectors.core.witness.engine import Engine
from detectors.replay.runner import Lines, Replay
from detectors.replay.trace import read_header, read_signals
from outrider.config.policy import Policy
from outrider.incidents import Action, Decision, IncidentChange, Vote, WitnessView
from outrider.model.fleet import Fleet, Node
from outrider.signals import Signal

EXAMPLES = int(os.environ.get("HYPOTHESIS_EXAMPLES", "40"))
checked = settings(
    max_examples=EXAMPLES, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
WITNESSES = ("w1", "w2", "w3")
TAKES_OUT = {"quarantine", "drain", "restart"}
NODES = [f"n{index}" for index in range(1, 8)]


def site(until: float = 160.0, step_s: float = 2.0) -> dict[str, Any]:
    return {
        "kind": "fleet",
        "nodes": [
            {"node": name, "rack": f"r{index}", "gpus": 1} for index, name in enumerate(NODES)
        ],
        "jobs": [{"job": "j1", "slots": [[name, 0] for name in NODES[:5]]}],
        "witnesses": list(WITNESSES),
        "spares": NODES[5:],
        "until": until,
        "auto": {"heartbeat_s": 1.0, "step_s": {"j1": step_s}},
    }


def run(
    head: dict[str, Any], signals: list[dict[str, Any]], policy: Policy | None = None
) -> list[dict[str, Any]]:
    fleet = read_header(json.dumps(head).encode(), "trace")
    ordered = sorted(signals, key=lambda signal: signal["t"])
    lines = Lines()
    stream = read_signals((json.dumps(signal).encode() for signal in ordered), fleet, "trace")
    return [
        msgspec.to_builtins(lines.line(decision))
        for decision in Replay(fleet, policy or Policy(mode="act")).run(stream)
    ]


def check(lines: list[dict[str, Any]]) -> None:
    """Check what holds for every stream of decisions."""
    fences = [
        line["fence"]
        for line in lines
        if line["event"] == "action" and line["action"] in TAKES_OUT | {"snapshot"}
    ]
    assert fences == sorted(fences), "the fence went back"
    decisions = [
        line["decision"] for line in lines if "decision" in line and line["event"] == "action"
    ]
    assert len(decisions) == len(set(decisions)), "one order was given twice under one name"
    for incident in {line["incident"] for line in lines}:
        events = [
            line["event"]
            for line in lines
            if line["incident"] == incident and line["event"] not in ("action", "refused")
        ]
        assert events[0] == "suspected" and "suspected" not in events[1:]
        assert not {"refuted", "resolved"} & set(events[:-1]), "an incident changed after its end"
    spares: dict[str, str] = {}
    for line in lines:
        for item in line.get("target", {}).get("replace", ()) if line["event"] == "action" else ():
            assert item["to"] != item["from"]
            assert (
                item["to"] is None or spares.setdefault(item["to"], item["from"]) == item["from"]
            ), "a spare is used twice"
    for line in lines:
        if line["event"] == "confirmed":
            assert sum(verdict == "faulty" for verdict in line["votes"].values()) >= 2, (
                "a minority decided"
            )


times = st.floats(10, 90).map(lambda value: round(value, 2))
lost_beats = st.fixed_dictionaries(
    {
        "t": times,
        "kind": st.just("pause"),
        "node": st.sampled_from(NODES),
        "value": st.floats(0.5, 60).map(lambda v: round(v, 2)),
        "to": st.lists(st.sampled_from(WITNESSES), min_size=1, max_size=3, unique=True),
        "data": st.just({"heartbeats": True, "steps": False}),
    }
)
short_freeze = st.fixed_dictionaries(
    {
        "t": times,
        "kind": st.just("pause"),
        "node": st.sampled_from(NODES),
        "value": st.floats(0.5, 20).map(lambda v: round(v, 2)),
        "data": st.fixed_dictionaries({}, optional={"kernel": st.booleans()}),
    }
)
noise = st.one_of(
    st.fixed_dictionaries(
        {
            "t": times,
            "kind": st.just("xid"),
            "node": st.sampled_from(NODES),
            "value": st.sampled_from([13, 31, 43, 45, 63]),
            "data": st.just({"pci": "0000:3b:00"}),
        }
    ),
    st.fixed_dictionaries(
        {
            "t": times,
            "kind": st.just("probe"),
            "node": st.sampled_from(NODES),
            "data": st.fixed_dictionaries(
                {"by": st.sampled_from(NODES), "answer": st.just("reply")}
            ),
        }
    ),
    st.fixed_dictionaries(
        {
            "t": times,
            "kind": st.just("collective_error"),
            "job": st.just("j1"),
            "rank": st.integers(0, 4),
            "data": st.just({"peer": "n2", "recovered": True}),
        }
    ),
)


@pytest.mark.slow
@checked
@given(st.lists(lost_beats, max_size=4))
def test_lost_heartbeats_cause_no_action_while_the_job_makes_steps(
    signals: list[dict[str, Any]],
) -> None:
    lines = run(site(), [signal for signal in signals if signal["node"] in NODES[:5]])
    check(lines)
    assert not TAKES_OUT & {line["action"] for line in lines if line["event"] == "action"}


@pytest.mark.slow
@checked
@given(short_freeze, st.lists(noise, max_size=3))
def test_freeze_of_a_host_up_to_20_s_causes_no_action(
    freeze: dict[str, Any], more: list[dict[str, Any]]
) -> None:
    lines = run(site(), [freeze, *more])
    check(lines)
    assert not TAKES_OUT & {line["action"] for line in lines if line["event"] == "action"}


@pytest.mark.slow
@checked
@given(
    st.sampled_from(WITNESSES),
    st.lists(st.sampled_from(NODES), min_size=1, max_size=7, unique=True),
    times,
)
def test_one_witness_alone_cannot_confirm_a_node(
    unheard_by: str, nodes: list[str], t: float
) -> None:
    signals = [
        {"t": t, "kind": "pause", "node": node, "value": None, "to": [unheard_by]} for node in nodes
    ]
    lines = run(site(), signals)
    assert not [
        line for line in lines if line["event"] == "confirmed" and "node" in line["subject"]
    ]
    assert not TAKES_OUT & {line["action"] for line in lines if line["event"] == "action"}


@pytest.mark.slow
@checked
@given(
    st.sampled_from(NODES[:5]),
    times,
    st.booleans(),
    st.lists(lost_beats, max_size=2),
    st.lists(noise, max_size=2),
)
def test_lost_node_is_confirmed_within_the_bound(
    node: str, t: float, kernel_errors: bool, lost: list[dict[str, Any]], more: list[dict[str, Any]]
) -> None:
    """This holds whatever heartbeats of other nodes are lost, and however often they are probed."""
    death: dict[str, Any] = {
        "t": t,
        "kind": "pause",
        "node": node,
        "value": None,
        "data": {"kernel": False} if kernel_errors else {},
    }
    others = [signal for signal in lost if signal["node"] != node]
    quiet = [signal for signal in more if signal["kind"] != "probe"]
    peers = [rank for rank in range(5) if NODES[rank] != node][:2]
    errors = [
        {
            "t": round(t + 0.5 + rank / 10, 2),
            "kind": "collective_error",
            "job": "j1",
            "rank": rank,
            "data": {"peer": node},
        }
        for rank in peers
    ]
    lines = run(site(), [death, *others, *quiet, *(errors if kernel_errors else [])])
    check(lines)
    found = [
        line["t"]
        for line in lines
        if line["event"] == "confirmed"
        and line["fault"] == "node.lost"
        and line["subject"]["node"] == node
    ]
    bound = 6.0 if kernel_errors else 35.0 + 1.3
    assert found, "the dead node was not found"
    if not others:
        assert (
            t - 1.0 <= found[0] - (4.0 if kernel_errors else 35.0) + 1.0 and found[0] - t <= bound
        )


@pytest.mark.slow
@checked
@given(
    st.lists(st.sampled_from(NODES), min_size=5, max_size=7, unique=True), times, st.floats(0, 0.5)
)
def test_mass_failure_brake_stops_all_quarantines(
    nodes: list[str], t: float, spread: float
) -> None:
    signals = [
        {"t": round(t + spread * k, 2), "kind": "pause", "node": node, "value": None}
        for k, node in enumerate(nodes)
    ]
    lines = run(site(), signals)
    check(lines)
    assert not TAKES_OUT & {line["action"] for line in lines if line["event"] == "action"}
    assert any(line["fault"] == "monitor.blind" and line["event"] == "confirmed" for line in lines)


@pytest.mark.slow
@checked
@given(st.sampled_from(NODES[:5]), times, st.integers(2, 5))
def test_sign_of_life_never_raises_the_response(node: str, t: float, repeats: int) -> None:
    death = {"t": t, "kind": "pause", "node": node, "value": None}
    reply = [
        {
            "t": round(t + 5 + 8 * k, 2),
            "kind": "probe",
            "node": node,
            "data": {"by": "n6", "answer": "reply"},
        }
        for k in range(repeats)
    ]
    ladder = ("ignore", "watch", "page", "drain", "restart")

    def height(lines: list[dict[str, Any]], until: float) -> int:
        reported = [
            line
            for line in lines
            if line["event"] == "confirmed" and line["t"] <= until and "node" in line["subject"]
        ]
        return max((ladder.index(line["response"]) for line in reported), default=0)

    bare, alive = run(site(), [death]), run(site(), [death, *reply])
    for until in (t + 10, t + 30, t + 36.5, 160.0):
        assert height(alive, until) <= height(bare, until)


@pytest.mark.slow
@checked
@given(st.sampled_from(NODES), times, st.floats(1, 40))
def test_node_in_maintenance_is_ignored_until_its_end(node: str, t: float, after: float) -> None:
    window = [
        {"t": 5, "kind": "maintenance", "node": node, "value": "on"},
        {"t": 100, "kind": "maintenance", "node": node, "value": "off"},
    ]
    silent = {
        "t": t,
        "kind": "pause",
        "node": node,
        "value": None,
        "data": {"heartbeats": True, "steps": False},
    }
    lines = run(site(until=160), [*window, silent])
    assert not [
        line for line in lines if line["event"] in ("confirmed", "action") and line["t"] < 100 + 4
    ]
    if node in NODES[5:]:
        assert any(line["fault"] == "node.lost" and line["event"] == "confirmed" for line in lines)


def drive(votes: list[tuple[float, Vote]], fleet: Fleet) -> list[tuple[str, str, str]]:
    council = Council(fleet, Policy(mode="act"), WITNESSES)
    out: list[Decision] = []
    last = 0.0
    for now, vote in votes:
        if (due := council.next_deadline()) is not None and due <= now and now > last:
            out += council.advance(now)
        out += council.observe(vote, now)
        last = now
    return sorted(
        (decision.fault, str(decision.subject), decision.response)
        for decision in out
        if isinstance(decision, IncidentChange) and decision.event == "confirmed"
    )


@checked
@given(st.data())
def test_order_and_duplicates_of_votes_do_not_matter(data: st.DataObject) -> None:
    fleet = Fleet(nodes=tuple(Node(node=name, rack=name) for name in NODES))
    engines = [Engine(fleet, Policy(), witness, WITNESSES) for witness in WITNESSES]
    votes: list[tuple[float, Vote]] = []
    dead = data.draw(st.sampled_from(NODES))
    for tick in range(480):
        now = tick / 10
        for engine in engines:
            if tick % 10 == 0:
                for name in NODES:
                    if name != dead or now < 8:
                        engine.observe(
                            Signal(
                                t=now,
                                kind="heartbeat",
                                node=name,
                                data={"seq": tick + 1, "boot": "b"},
                            ),
                            now,
                        )
            while (due := engine.next_deadline()) is not None and due <= now:
                votes += [
                    (now, decision)
                    for decision in engine.advance(now)
                    if isinstance(decision, Vote | WitnessView)
                ]
    plain = drive(votes, fleet)
    assert [fault for fault, _, _ in plain] == ["node.lost"]
    mixed: list[tuple[float, Vote]] = []
    for now in sorted({now for now, _ in votes}):
        batch = [vote for at, vote in votes if at == now]
        batch += data.draw(st.lists(st.sampled_from(batch), max_size=3))
        mixed += [(now, vote) for vote in data.draw(st.permutations(batch))]
    assert drive(mixed, fleet) == plain


@checked
@given(st.integers(0, 2), st.floats(1.0, 60.0), st.booleans())
def test_stalled_witness_does_not_suspect_nodes_for_its_stall(
    which: int, stall: float, death: bool
) -> None:
    """After a stall it reads its sockets, shifts all heartbeats, and abstains for one time-out."""
    fleet = Fleet(nodes=tuple(Node(node=name, rack=name) for name in NODES))
    engines = [Engine(fleet, Policy(), witness, WITNESSES) for witness in WITNESSES]
    council = Council(fleet, Policy(mode="act"), WITNESSES)
    out: list[Decision] = []
    waiting: list[Signal] = []
    begin, end = 10.0, 10.0 + stall
    for tick in range(int((stall + 60) * 10)):
        now = tick / 10
        for index, engine in enumerate(engines):
            asleep = index == which and begin <= now < end
            beats = [
                Signal(t=now, kind="heartbeat", node=name, data={"seq": tick + 1, "boot": "b"})
                for name in NODES
                if tick % 10 == 0 and not (death and name == "n1" and now > 12)
            ]
            if asleep:
                waiting += beats
                continue
            if index == which and waiting:
                for signal in waiting:
                    engine.observe(signal, now)
                waiting = []
                engine.note_stall(stall, now)
            decisions = [decision for signal in beats for decision in engine.observe(signal, now)]
            if (due := engine.next_deadline()) is not None and due <= now:
                decisions += engine.advance(now)
            for decided in decisions:
                if isinstance(decided, Vote | WitnessView):
                    out += council.observe(decided, now)
        if (due := council.next_deadline()) is not None and due <= now:
            out += council.advance(now)
    lost = {
        str(decision.subject.node): decision.t
        for decision in out
        if isinstance(decision, IncidentChange)
        and decision.event == "confirmed"
        and decision.subject.node is not None
    }
    assert set(lost) == ({"n1"} if death else set())
    if death:
        assert lost["n1"] <= 12 + 35 + 1.3 + 4.0


def test_new_leader_continues_with_the_state_of_the_old_one() -> None:
    head = site()
    fleet = read_header(json.dumps(head).encode(), "trace")
    panic = {"t": 40, "kind": "kernel", "node": "n1", "data": {"event": "panic"}}
    replay = Replay(fleet, Policy(mode="act"))
    list(replay.run(read_signals([json.dumps(panic).encode()], fleet, "trace")))
    successor = successor_of(replay.council)
    assert encode_state(successor.state) == encode_state(replay.council.state)
    again: list[Decision] = []
    for engine in replay.engines.values():
        again += [
            decision
            for vote in engine.suspicions.votes(165.0)
            for decision in successor.observe(vote, 165.0)
        ]
    assert not [decision for decision in again if isinstance(decision, Action | IncidentChange)], (
        "an successor repeats nothing"
    )
    assert successor.state.recovery.fence == replay.council.state.recovery.fence > 0


@pytest.mark.slow
@pytest.mark.real
def test_decisions_do_not_depend_on_the_hash_seed(tmp_path: Path) -> None:
    signals = [
        {"t": 40 + k / 10, "kind": "pause", "node": node, "value": None}
        for k, node in enumerate(("n1", "n6", "n3"))
    ]
    signals += [{"t": 60, "kind": "xid", "node": "n2", "value": 79, "data": {"pci": "0000:3b:00"}}]
    file = tmp_path / "trace.jsonl"
    file.write_text("\n".join(json.dumps(record) for record in [site(), *signals]))
    outs = {
        subprocess.run(
            [sys.executable, "-m", "outrider.cli.shell", "replay", "--json", str(file)],
            capture_output=True,
            check=False,
            env={**os.environ, "PYTHONHASHSEED": seed},
        ).stdout
        for seed in ("0", "1")
    }
    assert len(outs) == 1 and outs.pop()
