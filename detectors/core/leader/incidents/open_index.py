"""An index of the open incidents by node and job."""

from collections.abc import Iterable

from detectors.core.leader.incidents.causality import affects_many_nodes, can_follow_from_job
from outrider.incidents import Incident


class OpenIndex:
    """Finds open incidents by node and job, so that not all are compared with each new one.

    A job's entries may include incidents that it has left.
    """

    def __init__(self) -> None:
        self.on_node: dict[str, dict[str, None]] = {}
        self._by_job: dict[str, dict[str, None]] = {}
        self._effects_on_job: dict[str, dict[str, None]] = {}
        self._by_subject: dict[str, dict[str, None]] = {}
        self._multi_node: dict[str, None] = {}
        #: Incident -> its number, which grows, and the nodes and jobs that have an entry of it.
        self._numbers: dict[str, int] = {}
        self._nodes: dict[str, list[str]] = {}
        self._jobs: dict[str, set[str]] = {}
        self._subjects: dict[str, set[str]] = {}
        self._next = 0

    def update(self, incident: Incident) -> None:
        """Add an open incident, or follow its nodes and jobs."""
        name = incident.id
        if name not in self._numbers:
            self._numbers[name] = self._next
            self._next += 1
            if affects_many_nodes(incident):
                self._multi_node[name] = None
        known = self._nodes.get(name, [])
        if known != incident.nodes:
            self._leave(self.on_node, known, name)
            self._nodes[name] = list(incident.nodes)
            for node in incident.nodes:
                self.on_node.setdefault(node, {})[name] = None
        if (subject := incident.subject.job) is not None:
            self._subjects.setdefault(name, set()).add(subject)
            self._by_subject.setdefault(subject, {})[name] = None
        jobs = self._jobs.setdefault(name, set())
        for job in incident.jobs.keys() - jobs:
            jobs.add(job)
            self._by_job.setdefault(job, {})[name] = None
            if can_follow_from_job(incident):
                self._effects_on_job.setdefault(job, {})[name] = None

    def remove(self, incident: Incident) -> None:
        """Remove an incident that is over."""
        name = incident.id
        if self._numbers.pop(name, None) is None:
            return
        self._multi_node.pop(name, None)
        self._leave(self.on_node, self._nodes.pop(name, []), name)
        self._leave(self._by_subject, self._subjects.pop(name, ()), name)
        jobs = self._jobs.pop(name)
        self._leave(self._by_job, jobs, name)
        self._leave(self._effects_on_job, jobs, name)

    @staticmethod
    def _leave(table: dict[str, dict[str, None]], keys: Iterable[str], name: str) -> None:
        for key in keys:
            entries = table.get(key, {})
            entries.pop(name, None)
            if not entries:
                table.pop(key, None)

    def has_job(self, job: str) -> bool:
        """Return whether any incident touches a job, or did."""
        return job in self._by_job

    def of_job(self, job: str) -> list[str]:
        """Return the incidents that touch a job, or did."""
        return list(self._by_job.get(job, ()))

    def about_job(self, job: str) -> list[str]:
        """Return those, and the ones whose subject names it or did, oldest first."""
        found = self._by_job.get(job, {}) | self._by_subject.get(job, {})
        return sorted(found, key=self._numbers.__getitem__)

    def causes(self, incident: Incident) -> list[str]:
        """Return the incidents that may explain one (see `causality.explains`), oldest first."""
        found = dict(self._multi_node)
        for node in incident.nodes:
            found |= self.on_node.get(node, {})
        if can_follow_from_job(incident):
            for job in incident.jobs:
                found |= self._by_job.get(job, {})
        return sorted(found, key=self._numbers.__getitem__)

    def effects(self, incident: Incident) -> list[str]:
        """Return the incidents that one may explain, oldest first."""
        if affects_many_nodes(incident):
            return list(self._numbers)
        found: dict[str, None] = {}
        for node in incident.nodes:
            found |= self.on_node.get(node, {})
        for job in {*incident.jobs, *incident.restarted}:
            found |= self._effects_on_job.get(job, {})
        return sorted(found, key=self._numbers.__getitem__)
