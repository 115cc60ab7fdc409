"""Data types of a node check: test requests, their results, and findings."""

from typing import Final, Literal

from msgspec import Struct

#: The transport that NCCL falls back to if it cannot use an RDMA device.
SOCKETS: Final = "NET/Socket"


class Describe(Struct, frozen=True, tag=True):
    """Report the node's GPUs, versions and NICs."""


class Multiply(Struct, frozen=True, tag=True):
    """Check and time a matrix product on one GPU."""

    gpu: int


class Reduce(Struct, frozen=True, tag=True, kw_only=True):
    """Check and time an all-reduce, as one of its ranks.

    Attributes:
        host: the node of rank 0; empty: this node.
        port_index: which of that node's reserved ports the ranks meet at.
        nic: the network device to use; empty: the library chooses.
        over_nvlink: whether two nodes may use the NVLinks between them instead of the network.
    """

    gpu: int
    rank: int
    ranks: int
    host: str = ""
    port_index: int = 0
    nic: str = ""
    over_nvlink: bool = False


Work = Describe | Multiply | Reduce


class Inventory(Struct, frozen=True):
    """A node's hardware and software.

    Attributes:
        gpus: the type of each.
        facts: what should equal that of peers, by its name.
        nic_rates_gbps: of the active ports of each RDMA device that was named as a rail.
        nvlink_domain: the same on nodes that NVLink connects; empty: none.
        nvlink_speed: bytes per second of one GPU's NVLinks in one direction; None: not known.
        uses_nccl: False with gloo, which never uses RDMA.
    """

    gpus: tuple[str, ...] = ()
    facts: dict[str, str] = {}
    nic_rates_gbps: dict[str, tuple[float, ...]] = {}
    nvlink_domain: str = ""
    nvlink_speed: float | None = None
    uses_nccl: bool = True


class WorkOutcome(Struct, frozen=True, omit_defaults=True):
    """The result of one piece of work.

    Attributes:
        speed: operations or bytes per second.
        failure: what went wrong; empty: nothing.
        transports: of a collective, as NCCL names them, or the name of another backend.
        failed_after_seconds: from the start of the step to the failure.
    """

    speed: float = 0.0
    failure: str = ""
    inventory: Inventory | None = None
    transports: tuple[str, ...] = ()
    failed_after_seconds: float = 0.0


Culprit = Literal["node", "switch", "undecided"]
Test = Literal["presence", "inventory", "gpu", "collective", "link"]


class CheckFinding(Struct, frozen=True, kw_only=True):
    """One thing that is wrong.

    Attributes:
        culprit: `node`: the only one of `nodes`; `switch`: the one that `nodes` are connected to;
            `undecided`: one of `nodes`, or the network between them.
        speed, peer_speed: of a slow part and of its peers, in operations or bytes per second.
        port_speed: what the ports of a link should give.
        cluster_wide: nearly all like nodes have the problem. The culprit is then `undecided`.
        failed_after_seconds: from the start of a link's test to its error.
    """

    culprit: Culprit
    nodes: tuple[str, ...]
    test: Test
    reason: str
    switch: str | None = None
    speed: float | None = None
    peer_speed: float | None = None
    port_speed: float | None = None
    cluster_wide: bool = False
    failed_after_seconds: float | None = None


class SpeedSummary(Struct, frozen=True, kw_only=True):
    """The best speeds of like parts in one test, in operations or bytes per second."""

    test: Test
    title: str
    lowest: float
    median: float
    expected: float | None
    expected_from: Literal["ports", "peers"] | None
    transports: tuple[str, ...]


class CheckVerdict(Struct, frozen=True, kw_only=True):
    """The result of a whole check.

    Attributes:
        nodes: all whose names are known.
        unnamed_absent: how many more were expected.
        notes: what could not be tested, and differences that are no fault.
    """

    nodes: tuple[str, ...]
    rounds: int
    findings: tuple[CheckFinding, ...]
    unnamed_absent: int = 0
    notes: tuple[str, ...] = ()
    speeds: tuple[SpeedSummary, ...] = ()

    @property
    def has_passed(self) -> bool:
        """Whether every node took part and nothing is wrong."""
        return not self.findings and not self.unnamed_absent

    @property
    def excluded(self) -> list[str]:
        """The nodes that a job should not get. Undecided ones are not among them."""
        decided = (finding for finding in self.findings if finding.culprit != "undecided")
        return sorted({node for finding in decided for node in finding.nodes})
