"""The ledger, the database that the witnesses share: its interface, on SQLite and on etcd."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from detectors.ledger.protocol import Ledger
    from outrider.config.ledger import LedgerSection


def make_ledger(section: LedgerSection) -> Ledger:
    """Return the ledger that the configuration names; `open` it before use."""
    if section.backend == "etcd":
        from detectors.ledger.etcd import EtcdLedger

        return EtcdLedger(section)
    from detectors.ledger.sqlite import SqliteLedger

    return SqliteLedger(section)
