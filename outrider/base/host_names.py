"""Match host names that differ only in letter case or by a missing domain."""

from collections.abc import Iterable


class HostNames:
    """Known hosts, to be found by another spelling."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._by_label: dict[str, list[str]] = {}
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        """Add a host of its own."""
        known = self._by_label.setdefault(split_domain(name)[0], [])
        if name not in known:
            known.append(name)

    def find(self, name: str) -> str | None:
        """Return the host that a name means; None: none, or it could be one of several."""
        label, domain = split_domain(name)
        known = self._by_label.get(label, [])
        if name in known:
            return name
        same = [host for host in known if not domain or split_domain(host)[1] in ("", domain)]
        return same[0] if len(same) == 1 else None


def split_domain(name: str) -> tuple[str, str]:
    """Return a host's own name and its domain, which may be empty, in lower case."""
    label, _, domain = name.casefold().partition(".")
    # An address, or a name such as `rack1.3`, has no domain.
    return (label, domain) if domain.rpartition(".")[2].isalpha() else (name.casefold(), "")
