"""Section `[witness]`: the witnesses, their addresses and their limits."""

from typing import Final

from msgspec import Struct

from outrider.config.paths import SitePath
lazy from outrider.base.system.tls import EventLog, ReloadingContext

#: First ports of witnesses on one machine; 9470 to 9479 are the agent's.
HTTP_PORT: Final = 9481
HEARTBEAT_PORT: Final = 9491


class Member(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A witness. Three tolerate the loss of one, five the loss of two."""

    #: Name in votes, messages and commands.
    name: str
    #: TCP port for signals, orders, the API and the console. Range: 1 to 65535.
    http_port: int
    #: UDP port for heartbeats. Range: 1 to 65535.
    heartbeat_port: int
    #: Address on which it listens and at which agents reach it. The default is reachable from the
    #: same machine only.
    address: str = "127.0.0.1"
    #: Address on which it listens, if that is not `address`: `0.0.0.0` behind a Kubernetes service
    #: or a port forwarding. Empty: `address`.
    listen: str = ""
    #: Failure domain of this witness: its host, rack or power feed. `status` warns if two witnesses
    #: have the same value. Empty: the address.
    vantage: str = ""
    #: PEM file with the certificate for the HTTP port. Requires `tls_key`. Empty: no TLS.
    tls_cert: SitePath = ""
    #: PEM file with the private key of `tls_cert`.
    tls_key: SitePath = ""
    #: PEM file with the certificate authorities that clients trust. Empty: the system's.
    tls_ca: SitePath = ""
    #: PEM file with the authorities of the nodes' certificates. If it is set, a node's credential
    #: is accepted only together with a certificate that has the node's name as a DNS name.
    tls_node_ca: SitePath = ""
    #: PEM file on each GPU node with its certificate for this witness. Requires `tls_node_key`.
    tls_node_cert: SitePath = ""
    #: PEM file with the private key of `tls_node_cert`.
    tls_node_key: SitePath = ""

    def __post_init__(self) -> None:
        for key in ("http_port", "heartbeat_port"):
            if not 0 < getattr(self, key) < 65536:
                raise ValueError(f"{key} must be 1..65535 (is {getattr(self, key)})")
        if bool(self.tls_cert) is not bool(self.tls_key):
            raise ValueError("tls_cert and tls_key belong together")
        if bool(self.tls_node_cert) is not bool(self.tls_node_key):
            raise ValueError("tls_node_cert and tls_node_key belong together")
        if (self.tls_node_ca or self.tls_node_cert) and not self.tls_cert:
            raise ValueError("certificates of nodes need tls_cert and tls_key: they enable TLS")
        # Without tls_cert, clients would send their tokens unencrypted.
        if self.tls_ca and not self.tls_cert:
            raise ValueError("tls_ca needs tls_cert and tls_key, on clients too: they enable TLS")

    @property
    def bind_address(self) -> str:
        """The address on which it listens."""
        return self.listen or self.address

    @property
    def url(self) -> str:
        """The base URL of its HTTP API."""
        host = f"[{self.address}]" if ":" in self.address else self.address
        return f"{'https' if self.tls_cert else 'http'}://{host}:{self.http_port}"

    def trust(
        self, log: EventLog | None = None, *, as_node: bool = False
    ) -> ReloadingContext | None:
        """Return the TLS context of its clients; None if it does not use TLS.

        Args:
            log: receives an event when the file of authorities is replaced.
            as_node: the client shows the node's certificate, if one is configured.

        Raises:
            InputError: the file of authorities is unusable.
        """
        if not self.tls_cert:
            return None
        from outrider.base.system.tls import client_context

        own = (self.tls_node_cert, self.tls_node_key) if as_node else ("", "")
        return client_context(self.tls_ca, log, *own)


class WitnessSection(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The witnesses, and limits that apply to each of them.

    ```toml
    [witness]
    state_dir = "/var/lib/outrider"

    [[witness.members]]
    name = "w1"
    address = "10.0.1.5"
    http_port = 9481
    heartbeat_port = 9491
    vantage = "rack-a"
    ```
    """

    #: All witnesses, three or five. An even number adds no fault tolerance: four witnesses tolerate
    #: as many failures as three.
    members: tuple[Member, ...] = ()
    #: Whether it is intended that witnesses can fail together, for example on one machine. `status`
    #: shows it in either case.
    shared_vantage_ok: bool = False
    #: Folder of the journals, which `outrider journal` reads.
    state_dir: SitePath = "outrider-state"
    #: Maximum size of one request with signals, in bytes. Larger ones are refused with status 413.
    batch_bytes_max: int = 4 << 20
    #: Maximum number of signals that a witness accepts per second, apart from steps and readings
    #: of GPUs. Then it answers 503, and agents send the signals later.
    signals_queue_max: int = 50_000
    #: A witness's compressed journal takes up to twice this many bytes on disk. `status` warns if
    #: that space holds less than a day of signals. 0: no journal.
    journal_bytes_max: int = 4 << 30
    #: Hours for which the journal is kept. The excerpt that led to a confirmed incident is kept as
    #: long as the incident is in the ledger. These excerpts take up to `journal_bytes_max` bytes.
    #: More than 0.
    journal_hours: float = 48.0
    #: Days for which the time accounting of jobs and the logs of nodes are kept for
    #: `outrider report`. More than 0.
    history_days: float = 92.0
    #: Number of senders for which duplicate signals are detected. Each takes about 200 bytes.
    nodes_max: int = 65_536
    #: Seconds between two checks whether the witness itself was stalled. Range: 0.01 to 1.
    tick_seconds: float = 0.1
    #: If such a check is late by this many seconds, a stall is logged. At least twice
    #: `tick_seconds`. If the delay reaches `detection.stall_seconds`, the witness also abstains
    #: from votes on nodes with missing heartbeats.
    stall_seconds: float = 0.5

    def __post_init__(self) -> None:
        names = [member.name for member in self.members]
        if len(set(names)) != len(names):
            raise ValueError("members: two witnesses have the same name")
        if not self.history_days > 0:
            raise ValueError("history_days must be more than 0")
        if not self.journal_hours > 0:
            raise ValueError("journal_hours must be more than 0")
        if not 0.01 <= self.tick_seconds <= 1.0 or self.stall_seconds < 2 * self.tick_seconds:
            raise ValueError("tick_seconds must be 0.01..1 and stall_seconds at least twice that")

    def member(self, name: str) -> Member | None:
        """Return the witness with this name."""
        return next((member for member in self.members if member.name == name), None)

    def shared_vantages(self) -> dict[str, list[str]]:
        """Return the names of witnesses that can fail together, by vantage point."""
        groups: dict[str, list[str]] = {}
        for member in self.members:
            groups.setdefault(member.vantage or member.address, []).append(member.name)
        local = all(
            not member.vantage and member.address.startswith("127.") for member in self.members
        )
        if local and len(self.members) > 1:
            return {"this machine": [member.name for member in self.members]}
        return {vantage: names for vantage, names in groups.items() if len(names) > 1}
