"""What a node check tests, and its thresholds."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from outrider.model.fleet import Node


@dataclass(frozen=True, kw_only=True)
class Criteria:
    """What is tested, and what counts as bad.

    Attributes:
        gpus: how many each node must have; 0: as many as its peers.
        nics: the network device of each rail; empty: one rail for each GPU.
        gpu_share_min, link_share_min: of the peers' speed, below which a part is slow.
        port_share_min, nvlink_share_min: the same, of the rate of RDMA ports and of NVLinks.
            `docs/how-to/check-nodes.md` has the sources of these two.
    """

    gpus: int = 0
    nics: tuple[str, ...] = ()
    gpu_share_min: float = 0.75
    link_share_min: float = 0.5
    port_share_min: float = 0.65
    nvlink_share_min: float = 0.3
    topology: Mapping[str, Node] = field(default_factory=dict)
