"""The same signals warn of a busy node, and take it out of service, no later than an idle one."""

from math import inf

import pytest
from test_every_gpu_fault import SEQUENCES, kernel, xid
from test_every_host_fault import KERNEL, OTHERS, kernel_signals

from detectors.replay.runner import Replay
from detectors.replay.trace import TraceSignal
from outrider.catalogue import FAULTS
from outrider.catalogue.codes import CodeBook
from outrider.catalogue.message_book import MESSAGES
from outrider.config.policy import Policy
from outrider.incidents import Action, IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.signals import Signal

NICS = {"mlx5_0": "leaf-0", "mlx5_1": "leaf-1"}
RACKS = {"n1": "r1", "n2": "r2", "n3": "r2", "n4": "r2", "n5": "r5"}
#: A job's own behaviour is their only evidence, so an idle node cannot have them.
ONLY_WITH_A_JOB = {"gpu.sdc", "node.repeated_failures"}


def silence(node="n2", t=60.0, seconds=None, **data):
    return TraceSignal(t=t, kind="pause", node=node, value=seconds, data=data)


#: What happens to n2 -> its signals and their fault.
CASES = {
    **{name: case[:2] for name, case in (SEQUENCES | OTHERS).items()},
    **{f"kernel: {name}": (kernel_signals(case[0]), case[1]) for name, case in KERNEL.items()},
    "a dead host": ([silence(kernel=False)], "node.lost"),
    "a frozen host": ([silence(kernel=True)], "node.hung"),
    "a dead agent": ([silence(kernel=True, steps=False)], "agent.lost"),
    "a dead rack": ([silence(node, kernel=False) for node in ("n2", "n3", "n4")], "domain.lost"),
    "no path to the witnesses": (
        [
            silence(seconds=45, steps=False),
            *(
                Signal(t=t, kind="probe", node="n2", data={"by": "n5", "answer": "reply"})
                for t in range(65, 105)
            ),
        ],
        "path.broken",
    ),
    "short silences for half an hour": (
        [silence(t=60.0 + 246 * number, seconds=6) for number in range(12)],
        "node.unstable",
    ),
}
#: The lines of the catalogue that ask for more than to be watched.
LINES = {
    **{
        f"Xid {code.code}": xid(code.code, "an error")
        for code in CodeBook().xids()
        if code.response in ("drain", "restart")
    },
    **{
        message.name: message.examples[0]
        for message in MESSAGES.of("kernel")
        if message.role == "cause" and message.asks_for in ("drain", "restart")
    },
}


def outcome(signals, busy_node, *, has_steps=True):
    """Return the times of the first notice and of the first removal of a node, and the faults."""
    fleet = Fleet(
        nodes=tuple(Node(node=name, rack=rack, gpus=8, nics=NICS) for name, rack in RACKS.items()),
        jobs=(Job(job="j1", slots=tuple((busy_node, gpu) for gpu in range(8))),),
        witnesses=("w1", "w2", "w3"),
        auto=Auto(heartbeat_s=1.0, step_s={"j1": 4.0} if has_steps else {}),
        until=signals[-1].t + 65,
    )
    replay = Replay(fleet, Policy(mode="act", blind_ratio=0.9))
    decisions = [decision for signal in signals for decision in replay.feed(signal)]
    decisions += replay.finish()
    actions = [one for one in decisions if isinstance(one, Action) and not one.refusal]
    removals = [one.t for one in actions if one.action in ("drain", "quarantine")]
    notices = [one.t for one in actions if one.action == "page"]
    changes = (one for one in decisions if isinstance(one, IncidentChange))
    faults = {one.fault for one in changes if one.event == "confirmed"}
    return min(notices + removals, default=inf), min(removals, default=inf), faults


def compare(signals, *, has_steps=True):
    idle, busy = (outcome(signals, node, has_steps=has_steps) for node in ("n1", "n2"))
    assert busy[0] <= idle[0] and busy[1] <= idle[1]
    return busy[2]


@pytest.mark.slow(quick=["a frozen host-False", "kernel: a link that stays down-False"])
@pytest.mark.sampled
@pytest.mark.parametrize("has_steps", [True, False])
@pytest.mark.parametrize("name", CASES)
def test_no_class_of_faults_spares_a_busy_node(name, has_steps):
    signals, fault = CASES[name]
    if fault == "agent.lost" and not has_steps:
        fault = "node.hung"  # only steps tell the two apart
    assert fault in compare(signals, has_steps=has_steps)


@pytest.mark.slow
@pytest.mark.sampled(count=15)
@pytest.mark.parametrize("name", LINES)
def test_no_grave_line_of_the_kernel_spares_a_busy_node(name):
    assert compare(kernel((0, LINES[name])))


def test_every_class_of_a_nodes_faults_is_compared():
    of_nodes = {fault for fault in FAULTS if not fault.startswith(("job.", "monitor."))}
    assert of_nodes - {fault for _, fault in CASES.values()} == ONLY_WITH_A_JOB
