"""A flood of Xids from one node displaces nothing that is kept of another."""

from unittest.mock import Mock

import pytest

from detectors.core.rules.gpus.gpu_xids import LINK_ERRORS, WAITING_MAX, GpuXidRule
from drills.harness.core_cluster import WITNESSES, Cluster
from outrider.signals import Signal


class Node:
    """Sends Xids to one witness."""

    def __init__(self) -> None:
        self.engine = Cluster().engines[WITNESSES[0]]
        self.rule = next(rule for rule in self.engine.rules if isinstance(rule, GpuXidRule))

    def log(self, node: str, **data: object) -> None:
        text = "NVRM: Xid (PCI:0000:10:00): 94, Contained: SM (0x1)."
        signal = Signal(t=1.0, kind="xid", node=node, gpu=0, value=94, text=text, data=data)
        self.engine.observe(signal, 1.0)


@pytest.fixture
def node() -> Node:
    return Node()


def test_the_process_that_an_error_has_ended_is_remembered(node: Node) -> None:
    node.log("n1", pid=7)
    for pid in range(1, 1_100):
        node.log("n2", pid=pid)
    assert node.rule.has_killed("n1", 7, 1.0) and not node.rule.has_killed("n2", 1, 1.0)


def test_a_line_that_waits_for_its_nodes_heartbeat_is_still_read(node: Node) -> None:
    node.log("n1", pid=7, boot="b")
    for _ in range(WAITING_MAX + 9):
        node.log("n2", boot="b")
    node.rule.node_booted("n1", "b", False, 1.0)
    assert node.rule.has_killed("n1", 7, 1.0)


def test_the_errors_of_a_link_are_still_counted(node: Node) -> None:
    gpu, other = Mock(node="n1"), Mock(node="n2")
    for count in range(1, LINK_ERRORS + 1):
        assert node.rule._is_repeated(gpu, 0, 3600.0 * count) == (count == LINK_ERRORS)
        for link in range(11_000):
            node.rule._is_repeated(other, link, 3600.0 * count)
