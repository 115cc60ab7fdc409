"""The nodes of a Kubernetes cluster, kept up to date by a watch.

A list each minute would be too late, because a silent node is lost after 35 s, and it would cost
more: a kubelet reports an unchanged status only every five minutes.
"""

import http.client
import random
import threading
import time
from typing import Final

import click

from outrider.base.errors import InputError
from outrider.base.json_types import JsonObject
from outrider.base.system import pod_api
from outrider.base.system.kubernetes import Listing

_PATH: Final = "/api/v1/nodes"
#: Length of one request of the watch, and the pause before the next, seconds.
WATCH_SECONDS: Final = 60
PAUSE_SECONDS: Final = 1.0
#: While the watch fails, the nodes are listed this often, seconds.
RETRY_SECONDS: Final = 60.0
#: The Cluster Autoscaler and Karpenter set these taints before they end a node's pods and machine.
LEAVING_TAINTS: Final = frozenset({"ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"})


class NodeWatch:
    """What Outrider reads of each node. `follow` may run in a thread of its own.

    Args:
        selector: labels that the nodes must have; empty: all nodes.
        node: only this one; empty: all.
        with_leaving: whether nodes count that are about to be deleted.

    Attributes:
        has_news: set by each list, and when something that is read of a node changes.
    """

    def __init__(self, selector: str, node: str, *, with_leaving: bool = True) -> None:
        self.has_news = threading.Event()
        self._selectors = (
            {"fieldSelector": f"metadata.name={node}"} if node else {"labelSelector": selector}
        )
        self._with_leaving = with_leaving
        self._nodes: dict[str, JsonObject] = {}
        self._version = ""

    def nodes(self) -> JsonObject:
        """Return the nodes in the form of `kubectl get nodes -o json`."""
        nodes = self._nodes.copy()
        return {"items": [nodes[name] for name in sorted(nodes)]}

    def read_all(self) -> None:
        """List the nodes.

        Raises:
            InputError: the API refuses, or this is not a pod.
            OSError: the API does not answer.
        """
        listing = Listing(self._selectors)
        items = pod_api.read_list(_PATH, "`get` and `list` on nodes", listing)
        self._nodes = {_name(item): _facts(item) for item in items if self._counts(item)}
        self._version = listing.version
        self.has_news.set()

    def read_changes(self, seconds: int) -> bool:
        """Watch for some seconds. Return False if the nodes must be listed again.

        Raises what `read_all` does.
        """
        query = {**self._selectors, "resourceVersion": self._version}
        for event in pod_api.watch(_PATH, "`watch` on nodes", query, seconds):
            if event.get("type") == "ERROR":  # mostly 410: the version is too old
                return False
            item = event["object"]
            self._version = item["metadata"]["resourceVersion"]
            if event["type"] == "BOOKMARK":
                continue
            if event["type"] == "DELETED" or not self._counts(item):
                if self._nodes.pop(_name(item), None) is not None:
                    self.has_news.set()
            elif self._nodes.get(_name(item)) != (facts := _facts(item)):
                self._nodes[_name(item)] = facts
                self.has_news.set()
        return True

    def follow(self, list_seconds: float) -> None:
        """Watch for ever after `read_all`, and list all nodes again every `list_seconds`."""
        errors = (OSError, http.client.HTTPException, InputError, LookupError, TypeError)
        while True:
            began = time.monotonic()
            spread = random.uniform(0.8, 1.2)  # noqa: S311 - pods must not all list at once
            try:
                while (left := began + spread * list_seconds - time.monotonic()) > 0:
                    if not self.read_changes(min(WATCH_SECONDS, int(left) + 1)):
                        break
                    time.sleep(PAUSE_SECONDS)
            except errors as error:
                click.echo(f"outrider: nodes cannot be watched: {error}", err=True)
            earliest = began + spread * min(list_seconds, RETRY_SECONDS)
            time.sleep(max(0.0, earliest - time.monotonic()))
            try:
                self.read_all()
            except errors as error:  # the known nodes are better than none
                click.echo(f"outrider: nodes cannot be read again: {error}", err=True)

    def _counts(self, item: JsonObject) -> bool:
        if self._with_leaving:
            return True
        taints = (item.get("spec") or {}).get("taints") or ()
        is_tainted = any(taint.get("key") in LEAVING_TAINTS for taint in taints)
        return not is_tainted and not item["metadata"].get("deletionTimestamp")


def _name(item: JsonObject) -> str:
    return str(item["metadata"]["name"])


def _facts(item: JsonObject) -> JsonObject:
    """Return what the fleet is made of. Most of a node is its images and conditions."""
    status = item.get("status") or {}
    return {
        "metadata": {"name": _name(item), "labels": item["metadata"].get("labels")},
        "status": {key: status.get(key) for key in ("addresses", "capacity")},
    }
