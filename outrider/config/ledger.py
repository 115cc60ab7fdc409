"""Section `[ledger]`: the store of votes, incidents, orders and the outbox."""

from pathlib import Path
from typing import Literal

from msgspec import Struct

from outrider.config.paths import SitePath


class LedgerSection(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The store that the witnesses share: votes, incidents, orders and the outbox.

    ```toml
    [ledger]
    backend = "etcd"
    endpoints = ["http://10.0.1.5:2379", "http://10.0.2.5:2379", "http://10.0.3.5:2379"]
    ```
    """

    #: `sqlite` for witnesses on one machine, `etcd` for witnesses on several.
    backend: Literal["sqlite", "etcd"] = "sqlite"
    #: The SQLite file. Its folder is created.
    path: SitePath = "outrider-state/ledger.db"
    #: Client URLs of etcd, tried in turn.
    endpoints: tuple[str, ...] = ("http://127.0.0.1:2379",)
    #: Name with which to log in to etcd. Empty: no login.
    user: str = ""
    #: File with that user's password. Required by `user`; only its owner may read it.
    password_file: SitePath = ""
    #: PEM file with the authorities to trust for `https` endpoints. Empty: the system's.
    tls_ca: SitePath = ""
    #: PEM file with the client certificate for etcd. Requires `tls_key`. Empty: none.
    tls_cert: SitePath = ""
    #: PEM file with the private key of `tls_cert`.
    tls_key: SitePath = ""
    #: File with the key that signs all that is stored in etcd, in the form of the files of
    #: `[security]`; for witnesses and deliverers only. Entries that are not signed with it are
    #: ignored, so change `prefix` when you first set it. Empty: anyone with write access to etcd
    #: can trigger any action.
    key_file: SitePath = ""
    #: Prefix of all keys in etcd. Sites that share an etcd need different prefixes.
    prefix: str = "/outrider/"
    #: Whether the leader compacts etcd's history. Set it to `false` if other programs use the same
    #: etcd or if etcd compacts automatically.
    compact: bool = True
    #: Lifetime in seconds of the lease of the leader and of the deliverer, renewed every third of
    #: it. A shorter lease replaces a failed leader sooner, a longer one tolerates longer stalls.
    #: Range: 0.5 to 60.
    lease_seconds: float = 3.0
    #: Seconds between checks for changes by other processes (SQLite). A process that has taken
    #: no part in a decision for 5 s waits five times as long, up to 0.1 s. Range: 0.005 to 1.
    poll_seconds: float = 0.02
    #: Maximum number of votes kept. The oldest are deleted first.
    votes_max: int = 200_000
    #: Maximum number of orders for agents that are kept. The limit applies separately to orders
    #: with an expiry time and to orders without one.
    orders_max: int = 20_000
    #: Maximum number of rows in each of the other tables: incidents, their history, audit log,
    #: outbox. Open incidents and unsent messages are never deleted.
    rows_max: int = 50_000

    def __post_init__(self) -> None:
        if not 0.5 <= self.lease_seconds <= 60:
            raise ValueError("lease_seconds must be 0.5..60")
        if not 0.005 <= self.poll_seconds <= 1:
            raise ValueError("poll_seconds must be 0.005..1")
        if bool(self.user) is not bool(self.password_file):
            raise ValueError("user and password_file belong together")
        if bool(self.tls_cert) is not bool(self.tls_key):
            raise ValueError("tls_cert and tls_key belong together")
        if self.backend == "etcd" and not self.endpoints:
            raise ValueError("endpoints: etcd needs at least one address")
        if self.backend == "etcd" and not self.prefix.strip("/ "):
            raise ValueError(
                "prefix must be a name: without one, all keys in etcd would belong to this ledger"
            )

    def require_folder(self) -> None:
        """Raise InputError if the folder of a SQLite ledger may not be written."""
        from outrider.base.system.service_start import require_writable

        if self.backend == "sqlite":
            require_writable(Path(self.path).parent, "ledger.path")
