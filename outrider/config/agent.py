"""Section `[agent]`: the agent that runs on each node."""

import os
import re
from pathlib import Path

import msgspec

from outrider.base.rank_environment import MEMORY_DIR, RUN_DIR
from outrider.config.paths import SitePath


class AgentSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Settings of the agent, the same for all nodes.

    Each agent adds the name of its node, and the node's address from `[fleet]`.

    ```toml
    [agent]
    metrics_address = "node"
    users = ["alice"]
    collectors = { modules = false }
    ```
    """

    #: Folder of the agent's socket, on a memory file system. No other user may be able to change it
    #: or the folders above it. An agent that may not write to the default uses `/dev/shm/outrider`.
    run_dir: SitePath = RUN_DIR
    #: Folder for the in-memory copies of the ranks' training state. Ranks access it only through
    #: file descriptors. It must be on a memory file system with room for two to six times the state
    #: of each local rank. The same restrictions apply as to `run_dir`. Empty: `run_dir` if that is
    #: set, else `/dev/shm/outrider`, because `/run` is small.
    copies_dir: SitePath = ""
    #: Folder for data that must survive a reboot: the agent's start counter, unsent signals and
    #: completed orders. The same restrictions apply as to `run_dir`. Empty: `RUN_DIR/NODE/state`.
    state_dir: SitePath = ""
    #: UDP port at the node's address that answers probes, and from which heartbeats are sent.
    #: 0 chooses a free port. Range: 0 to 65535.
    udp_port: int = 9471
    #: UDP port that is closed on every node. A probe also sends to this port: a running kernel
    #: refuses the packet, which shows that the node is up although its agent is not.
    #: Range: 0 to 65535.
    closed_port: int = 9479
    #: TCP port at the node's address that receives copies of ranks' states from another node of the
    #: job, if no other node holds these (FSDP2, tensor parallelism). It also hands a failed rank's
    #: copy to a job that has left the node. 0: copies stay on the rank's node, and are lost with
    #: it. Range: 0 to 65535.
    copies_port: int = 9472
    #: Number of nodes to which each copy is sent. With 2, a job's last step survives the loss of
    #: any two of its nodes, at the cost of twice the traffic and twice the memory for other nodes'
    #: copies. If the nodes of a job have different values, the job uses the lowest. Range: 1 to 2.
    copies_partners: int = 1
    #: Maximum rate at which a node sends copies, in bytes per second. 0: no limit.
    copies_bytes_per_second: int = 1_500_000_000
    #: Limit on the memory for copies of this node's ranks, in bytes. The same limit applies
    #: separately to the copies that other nodes send. A rank whose copies do not fit is still
    #: monitored, but the agent keeps no copies of it. `outrider run` then keeps them while there is
    #: free memory. 0: only `copies_budget_bytes` and the space in `copies_dir` apply.
    copies_bytes_max: int = 0
    #: Memory for all copies that the agent keeps, of its own ranks and of other nodes together, in
    #: bytes. Reserve as much with the scheduler. 0: half of the memory that the jobs leave free.
    copies_budget_bytes: int = 0
    #: Host name of each node in the IPv4 network for copies, such as `"{node}-ib"`, where `{node}`
    #: is its name. It must be the same on all nodes. Empty: the nodes' addresses in `[fleet]`.
    copies_host: str = ""
    #: Address of the agent's `/metrics` endpoint; `"node"` is the node's own address. Any address
    #: but loopback requires `[security] metrics_token_file` or `viewer_token_file`, and so do the
    #: series about jobs.
    metrics_address: str = "127.0.0.1"
    #: TCP port of the `/metrics` endpoint. 0: disabled. Range: 0 to 65535.
    metrics_port: int = 9470
    #: PEM file with the certificate of the `/metrics` endpoint. Requires `metrics_tls_key`. Empty:
    #: no TLS.
    metrics_tls_cert: SitePath = ""
    #: PEM file with the private key of `metrics_tls_cert`.
    metrics_tls_key: SitePath = ""
    #: Seconds between heartbeats. A shorter interval detects a lost node sooner, but puts more load
    #: on each witness. Range: 0.05 to 60.
    heartbeat_seconds: float = 1.0
    #: Seconds between two reads of the progress that ranks report. Half of it is the mean delay of
    #: a `step` signal. Range: 0.01 to 10.
    page_seconds: float = 0.5
    #: Minimum time between two `step` signals of a rank, in seconds. Jobs with short steps finish
    #: several in this time. Range: 0 to 60.
    step_signal_seconds: float = 0.5
    #: Seconds between updates of the `/metrics` endpoint. Range: 0.1 to 300.
    metrics_seconds: float = 5.0
    #: Maximum time that a witness keeps a request for orders open (long polling), in seconds.
    #: Range: 0 to 60.
    order_wait_seconds: float = 20.0
    #: Maximum size on disk of the signals that witnesses have not acknowledged. The oldest are
    #: dropped first and counted in `outrider_agent_signals_dropped_total`. At least 65536 bytes.
    spool_bytes_max: int = 64 << 20
    #: Seconds to wait for the answer when this agent probes another node. Range: 0.05 to 10.
    probe_seconds: float = 0.4
    #: Names or numeric IDs of users whose processes may connect to the agent's socket, besides root
    #: and the agent's own user. `"@GROUP"` allows the processes with a group, by its name or ID (of
    #: more than 256 groups, only the primary one counts), and `"*"` all users (`security.md`).
    users: tuple[str | int, ...] = ("*",)
    #: Collectors to switch on or off by name. `collect` applies to those that are not listed.
    collectors: dict[str, bool] = {}
    #: Whether to run collectors that `collectors` does not list. A collector runs only where its
    #: source exists.
    collect: bool = True

    def __post_init__(self) -> None:
        for name, low, high in (
            ("heartbeat_seconds", 0.05, 60.0),
            ("page_seconds", 0.01, 10.0),
            ("step_signal_seconds", 0.0, 60.0),
            ("metrics_seconds", 0.1, 300.0),
            ("order_wait_seconds", 0.0, 60.0),
            ("probe_seconds", 0.05, 10.0),
        ):
            if not low <= getattr(self, name) <= high:
                raise ValueError(
                    f"{name} is {getattr(self, name)}; allowed: {low:g} to {high:g} seconds"
                )
        for name in ("udp_port", "closed_port", "copies_port", "metrics_port"):
            if not 0 <= getattr(self, name) <= 65535:
                raise ValueError(f"{name} is {getattr(self, name)}; allowed: 0 to 65535")
        if bool(self.metrics_tls_cert) is not bool(self.metrics_tls_key):
            raise ValueError("metrics_tls_cert and metrics_tls_key belong together")
        if self.copies_partners not in (1, 2):
            raise ValueError("copies_partners is neither 1 nor 2")
        if self.copies_bytes_per_second < 0:
            raise ValueError("copies_bytes_per_second is below 0")
        if self.copies_bytes_max < 0:
            raise ValueError("copies_bytes_max is below 0")
        if self.copies_budget_bytes < 0:
            raise ValueError("copies_budget_bytes is below 0")
        if self.copies_host and not re.fullmatch(r"[\w.-]*\{node\}[\w.-]*", self.copies_host):
            raise ValueError("copies_host is not a host name with {node} in it")
        if self.spool_bytes_max < 1 << 16:
            raise ValueError("spool_bytes_max is below 65536")

    def copies_address(self, node: str) -> str:
        """Return a node's name in the network for copies; empty: there is no such network."""
        return self.copies_host.replace("{node}", node)

    def folders(self, node: str) -> dict[str, tuple[Path, int, str]]:
        """Return the folders of a node's agent.

        Returns:
            `run`, `slots` and `state`, each with its path, its mode and the setting that names it.
            Other users may enter `run`, for the socket, and nothing else.
        """
        run = copies = Path(self.run_dir) / node
        if self.run_dir == RUN_DIR:
            copies = Path(MEMORY_DIR) / node
            if os.geteuid() != 0 and not os.access(RUN_DIR, os.W_OK, effective_ids=True):
                run = copies
        if self.copies_dir:
            copies = Path(self.copies_dir) / node
        copies_key = "run_dir" if copies == run else "copies_dir"
        state, key = (
            (Path(self.state_dir) / node, "state_dir")
            if self.state_dir
            else (run / "state", "run_dir")
        )
        return {
            "run": (run, 0o711, "agent.run_dir"),
            "slots": (copies / "slots", 0o700, f"agent.{copies_key}"),
            "state": (state, 0o700, f"agent.{key}"),
        }
