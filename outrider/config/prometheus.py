"""Section `[prometheus]`: a metrics store whose series are used instead of agents."""

import re
from typing import Final
from urllib.parse import urlsplit

import msgspec

from outrider.config.paths import SitePath

_LABEL: Final = re.compile(r"[a-zA-Z_]\w*", re.ASCII)
_MATCHER: Final = re.compile(
    rf"""\s*({_LABEL.pattern})\s*(=~|!~|!=|=)\s*(?:"((?:[^"\\]|\\.)*)"|([^\s,"{{}}]+))\s*(?:,|$)""",
    re.ASCII,
)


class PrometheusSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Prometheus, or a store with its HTTP API, that has the series of the nodes' exporters.

    If `url` is set, each witness uses this store to monitor the nodes in `[fleet]` that have no
    agent. `outrider inspect --prometheus` uses the other keys if it is given the same address.

    ```toml
    [prometheus]
    url = "https://mimir.example/prometheus"
    token_file = "/etc/outrider/prometheus-token"
    headers = { X-Scope-OrgID = "research" }
    ```
    """

    #: Address of the store, without `/api/v1`. Empty: witnesses read no store.
    url: str = ""
    #: File with a bearer token. It is read again for each request. Empty: none.
    token_file: SitePath = ""
    #: File with `user:password` in one line, for HTTP basic authentication instead of a token.
    #: Empty: none.
    login_file: SitePath = ""
    #: PEM file with the certificate authorities of the store. Empty: the system's.
    ca_file: SitePath = ""
    #: PEM file with a client certificate and its key. Empty: none.
    cert_file: SitePath = ""
    #: Further headers of each request, such as the tenant: `{ X-Scope-OrgID = "research" }`.
    headers: dict[str, str] = {}
    #: Labels that all series must have, if the store holds several clusters: `{ cluster = "a" }`.
    labels: dict[str, str] = {}
    #: The same filter, written as PromQL label matchers: `cluster="a",job=~"dcgm.*|node"`. Empty:
    #: all series.
    selector: str = ""
    #: The label to take node names from, if labels conflict. Empty: node names are inferred from
    #: all available evidence.
    node_label: str = ""
    #: Seconds between two polls of the store by each witness. Range: 1 to 120.
    interval_seconds: float = 30.0
    #: Seconds to wait for one answer. Range: 1 to 600.
    timeout_seconds: float = 60.0
    #: Number of queries that `outrider inspect` runs concurrently. Each keeps about one core of the
    #: store busy. A witness always runs one query at a time. Range: 1 to 16.
    concurrent_queries: int = 2

    def __post_init__(self) -> None:
        if self.url and not _is_address(self.url):
            raise ValueError("url must be an address such as http://prometheus:9090")
        for name, value in self.headers.items():
            if not re.fullmatch(r"[\w-]+", name, re.ASCII) or not value.isprintable():
                raise ValueError(f"headers: {name[:40]!r} is not a header with a value of one line")
        for name in self.labels:
            if not _LABEL.fullmatch(name):
                raise ValueError(f"labels: {name[:40]!r} is not the name of a label")
        if self.node_label and not _LABEL.fullmatch(self.node_label):
            raise ValueError(f"node_label: {self.node_label[:40]!r} is not the name of a label")
        self.matchers()
        if not 1 <= self.interval_seconds <= 120:
            raise ValueError("interval_seconds must be from 1 to 120")
        if not 1 <= self.timeout_seconds <= 600:
            raise ValueError("timeout_seconds must be from 1 to 600")
        if not 1 <= self.concurrent_queries <= 16:
            raise ValueError("concurrent_queries must be from 1 to 16")

    def matchers(self) -> list[tuple[str, str, str]]:
        """Return label, operator and value of each matcher of `selector`. Raises ValueError."""
        text = self.selector.strip()
        text = text[1:-1].strip() if text[:1] + text[-1:] == "{}" else text
        found = []
        while text:
            match = _MATCHER.match(text)
            if match is None or match[1] == "__name__":
                raise ValueError(f'selector: {text[:40]!r} is not a matcher such as cluster="a"')
            value = match[4] or re.sub(r'\\([\\"])', r"\1", match[3])
            try:
                re.compile(value if "~" in match[2] else "")
            except re.error as error:
                raise ValueError(f"selector: {value[:40]!r} is no pattern: {error}") from None
            found.append((match[1], match[2], value))
            text = text[match.end() :]
        return found


def _is_address(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_host = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False
    is_plain = url.isprintable() and " " not in url and not (parts.query or parts.fragment)
    return parts.scheme in ("http", "https") and has_host and is_plain
