"""Find the labels that identify a series' source, ignoring case, and build PromQL selectors.

Azure's managed Prometheus ignores case in queries and does not promise it in answers, and
dcgm-exporter has renamed `Hostname` to `hostname`. So names are compared in lower case, and queries
use the store's own spellings.
"""

import ipaddress
import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

from outrider.parsers.scrapes.dcgm import canonical_name

#: What relabelling rules and exporters call the machine of a series, the most reliable first.
NODE_LABELS: Final = (
    *("exported_node", "node", "node_name", "kubernetes_node", "k8s_node_name"),
    *("kubernetes_io_hostname", "hostname", "host"),
)
#: Those that an exporter sets to its own host name, which in a container is not the machine's.
EXPORTER_LABELS: Final = frozenset({"hostname", "host"})
#: The address that is scraped. Federation without `honor_labels` moves it to the first of these.
INSTANCE_LABELS: Final = ("exported_instance", "instance")
UUID_LABELS: Final = ("uuid", "gpu_uuid")
#: Labels that name the workload on a GPU: with each job its series start from scratch.
WORKLOAD_LABELS: Final = (
    *("pod", "namespace", "container", "pod_uid", "hpc_job"),
    *("exported_pod", "exported_namespace", "exported_container"),
)
#: The spellings of dcgm-exporter, which the scrape parsers expect.
_DCGM_SPELLINGS: Final = {"hostname": "Hostname", "uuid": "UUID", "gpu_i_id": "GPU_I_ID"}
_LABEL_NAME: Final = re.compile(r"[a-zA-Z_]\w*", re.ASCII)


def quoted(text: str) -> str:
    """Return a text as a string of PromQL."""
    return json.dumps(text, ensure_ascii=False)


def one_of(texts: Iterable[str]) -> str:
    """Return a string of PromQL with a pattern that matches exactly these texts."""
    return quoted(
        "|".join(re.sub(r"([\\.+*?()|\[\]{}^$])", r"\\\1", text) for text in sorted(texts))
    )


def matchers(labels: Iterable[tuple[str, str]]) -> list[str]:
    """Return the matchers of labels with these values."""
    return [f"{name}={quoted(value)}" for name, value in labels]


def normalized(labels: Mapping[str, str]) -> dict[str, str]:
    """Return a series' labels and metric name in the spelling that the parsers expect."""
    found = {_usual(name): value for name, value in labels.items()}
    found["__name__"] = canonical_name(found.get("__name__", ""))
    return found


@lru_cache(maxsize=4096)
def _usual(label: str) -> str:
    return _DCGM_SPELLINGS.get(label.lower(), label.lower())


def label_value(labels: Mapping[str, str], *names: str) -> str:
    """Return the value of the first of some labels, which are given in lower case."""
    own = {name.lower(): value for name, value in labels.items()}
    return next(filter(None, map(own.get, names)), "")


@lru_cache(maxsize=4096)
def _is_of_target(label: str, node_label: str) -> bool:
    name = label.lower()
    return name in (*INSTANCE_LABELS, node_label.lower(), *NODE_LABELS) or "cluster" in name


class ScrapeTarget(NamedTuple):
    """The labels that identify a series' source, as the store spells them."""

    labels: tuple[tuple[str, str], ...]

    @staticmethod
    def of(labels: Mapping[str, str], node_label: str = "") -> ScrapeTarget:
        """Return the target of a series. `node_label`: a further label that names its node."""
        own = (pair for pair in labels.items() if pair[1] and _is_of_target(pair[0], node_label))
        return ScrapeTarget(tuple(sorted(own)))

    def folded(self) -> ScrapeTarget:
        """Return the target in lower case."""
        return ScrapeTarget(
            tuple(sorted((name.lower(), value.lower()) for name, value in self.labels))
        )

    def get(self, label: str) -> str:
        """Return the value of a label, which is given in lower case; empty: it has none."""
        return next((value for name, value in self.labels if name.lower() == label), "")

    @property
    def instance(self) -> str:
        """The address and port of the exporter."""
        return next(filter(None, map(self.get, INSTANCE_LABELS)), "")

    @property
    def address(self) -> str:
        """The instance without its port."""
        host, _, port = self.instance.rpartition(":")
        return (host if port.isdecimal() and host else self.instance).strip("[]")

    @property
    def cluster(self) -> frozenset[str]:
        """The values of its labels that name a cluster."""
        return frozenset(value.lower() for name, value in self.labels if "cluster" in name.lower())


def is_numeric(address: str) -> bool:
    """Return whether an address is no machine's name."""
    try:
        ipaddress.ip_address(address)
    except ValueError:
        return address.lower() == "localhost"
    return True


def is_loopback(address: str) -> bool:
    """Return whether every machine has this address."""
    return address in ("localhost", "::1") or address.startswith("127.")


@dataclass(frozen=True, slots=True)
class StoreLabels:
    """The labels of one store, for its queries.

    Attributes:
        site: matchers that all series must pass.
        node_label: names the nodes, by the user's choice; empty: none was chosen.
        spellings: label in lower case -> how the store spells it.
    """

    site: tuple[str, ...] = ()
    node_label: str = ""
    spellings: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @staticmethod
    def of(site: Iterable[str], node_label: str, names: Iterable[str]) -> StoreLabels:
        """Return the labels of a store that lists these label names."""
        spellings: dict[str, tuple[str, ...]] = {}
        for name in filter(_LABEL_NAME.fullmatch, names):
            spellings[name.lower()] = (*spellings.get(name.lower(), ()), name)
        return StoreLabels(tuple(site), node_label, spellings)

    def name(self, label: str) -> str:
        """Return the store's spelling of a label that is given in lower case."""
        known = self.spellings.get(label, (label,))
        return label if label in known else known[0]

    def names(self, *labels: str) -> str:
        """Return every spelling of some labels, for `by`, `without` and `on`.

        The usual ones are always among them: a partial answer may not have listed a label.
        """
        found = (
            x for label in labels for x in (label, _usual(label), *self.spellings.get(label, ()))
        )
        return ",".join(dict.fromkeys(found))

    def by_target(self, *more: str) -> str:
        """Return the clause that groups by target, and by more labels."""
        clusters = sorted(label for label in self.spellings if "cluster" in label)
        chosen = [self.node_label.lower()] if self.node_label else []
        names = self.names(*INSTANCE_LABELS, *NODE_LABELS, "cluster", *clusters, *chosen, *more)
        return f"by ({names})"

    def selector(self, metric: str, more: Iterable[str] = ()) -> str:
        """Return the selector of a metric's series at this site."""
        return f"{metric}{{{','.join([*self.site, *more])}}}"
