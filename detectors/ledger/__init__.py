"""The ledger, the database that the witnesses share: its interface, on SQLite and on etcd."""

lazy from detectors.ledger.protocol import Ledger
lazy from outrider.config.ledger import LedgerSection


def make_ledger(section: LedgerSection) -> Ledger:
    """Return the ledger that the configuration names; `open` it before use."""
    if section.backend == "etcd":
        from detectors.ledger.etcd import EtcdLedger

        return EtcdLedger(section)
    from detectors.ledger.sqlite import SqliteLedger

    return SqliteLedger(section)
