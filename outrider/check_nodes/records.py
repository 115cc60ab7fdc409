"""Data types of a node check: test requests, their results, and findings."""

from typing import Literal

from msgspec import Struct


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
    """

    gpu: int
    rank: int
    ranks: int
    host: str = ""
    port_index: int = 0
    nic: str = ""


Work = Describe | Multiply | Reduce


class Inventory(Struct, frozen=True):
    """The type of each GPU, and the facts that should equal those of peers, by their names."""

    gpus: tuple[str, ...] = ()
    facts: dict[str, str] = {}


class WorkOutcome(Struct, frozen=True, omit_defaults=True):
    """The result of one piece of work.

    Attributes:
        speed: operations or bytes per second.
        failure: what went wrong; empty: nothing.
    """

    speed: float = 0.0
    failure: str = ""
    inventory: Inventory | None = None


Culprit = Literal["node", "switch", "undecided"]
Test = Literal["presence", "inventory", "gpu", "collective", "link"]


class CheckFinding(Struct, frozen=True, kw_only=True):
    """One thing that is wrong.

    Attributes:
        culprit: `node`: the only one of `nodes`; `switch`: the one that `nodes` are connected to;
            `undecided`: one of `nodes`, or the network between them.
        speed, peer_speed: of a slow part and of its peers, in operations or bytes per second.
    """

    culprit: Culprit
    nodes: tuple[str, ...]
    test: Test
    reason: str
    switch: str | None = None
    speed: float | None = None
    peer_speed: float | None = None


class CheckVerdict(Struct, frozen=True, kw_only=True):
    """The result of a whole check.

    Attributes:
        nodes: all whose names are known.
        unnamed_absent: how many more were expected.
        notes: what could not be tested.
    """

    nodes: tuple[str, ...]
    rounds: int
    findings: tuple[CheckFinding, ...]
    unnamed_absent: int = 0
    notes: tuple[str, ...] = ()

    @property
    def has_passed(self) -> bool:
        """Whether every node took part and nothing is wrong."""
        return not self.findings and not self.unnamed_absent

    @property
    def excluded(self) -> list[str]:
        """The nodes that a job should not get. Undecided ones are not among them."""
        decided = (finding for finding in self.findings if finding.culprit != "undecided")
        return sorted({node for finding in decided for node in finding.nodes})
