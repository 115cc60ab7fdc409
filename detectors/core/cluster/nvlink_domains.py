"""Which nodes share an NVLink fabric, by the site's topology or by what their GPUs report."""

from collections.abc import Set

from outrider.model.fleet import Fleet


class NvlinkDomains:
    """The domain of each node that has one. The topology takes precedence."""

    def __init__(self) -> None:
        self._configured: dict[str, str] = {}
        self._of_node: dict[str, str] = {}
        self._members: dict[str, set[str]] = {}

    def set_fleet(self, fleet: Fleet) -> None:
        """Follow the topology, and forget the nodes that have left it."""
        names = {node.node for node in fleet.nodes}
        reported = {node: name for node, name in self.reported().items() if node in names}
        self._configured = {n.node: n.nvlink_domain for n in fleet.nodes if n.nvlink_domain}
        self._of_node = reported | self._configured
        self._members = {}
        for node, name in self._of_node.items():
            self._members.setdefault(name, set()).add(node)

    def reported(self) -> dict[str, str]:
        """Return the domain of each node for which only its GPUs give one."""
        return {node: name for node, name in self._of_node.items() if node not in self._configured}

    def note(self, node: str, name: str) -> None:
        """Note the cluster and clique that a node's GPU reports."""
        before = self._of_node.get(node)
        if before == name or node in self._configured:
            return
        if before is not None:
            self._members[before].remove(node)
            if not self._members[before]:
                del self._members[before]
        self._of_node[node] = name
        self._members.setdefault(name, set()).add(node)

    def of(self, node: str) -> str | None:
        """Return a node's domain; None: it shares none with another node."""
        name = self._of_node.get(node)
        return name if name is not None and len(self._members[name]) > 1 else None

    def needed_for(self, node: str, job_nodes: Set[str]) -> str | None:
        """Return the domain in which a node's spare must be: the job has another node there.

        A node that has not reported, as after its loss, is in that of all others of its job.
        """
        if not self._members:
            return None
        if name := self.of(node):
            return name if len(self._members[name] & job_nodes) > 1 else None
        name = self.of(next((other for other in job_nodes if other != node), node))
        is_whole = name and len(self._members[name] & job_nodes) == len(job_nodes) - 1
        return name if is_whole and node not in self._of_node else None
