"""Detect remote file systems that hang or are full, and local disks that fail.

A hang on one node is attributed to that node's client, a hang on the nodes of one rack or switch to
that rack or switch, and a hang on all nodes to the server.
"""

import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from detectors.core.cluster.table_quotas import TableReserve
from detectors.core.rules.base import Handler, LateNode, Rule, RuleContext
from detectors.core.rules.network.shared_ports import Locate
from detectors.core.rules.suspicions import Suspicion
from outrider.catalogue import FAULTS
from outrider.config.collectors import CollectorsSection
from outrider.incidents import Evidence, VoteDetails, confirmation, vote_key
from outrider.parsers.hardware_states import WRONG_PATH, MountState, mount_state
from outrider.signals import Signal, StoragePayload, Subject

#: A storage operation that takes longer hangs; a loaded parallel file system answers within some
#: seconds.
STORAGE_SECONDS: Final = 30.0
#: File systems, servers and disks kept.
MOUNTS_MAX: Final = 10_000
#: Each report is judged with all others. Once more clients hang, they gather for so many seconds.
FEW_CLIENTS: Final = 16
GATHER_SECONDS: Final = 0.5
#: Clients probe at different moments. So the first one to report a server that hangs looks like the
#: only one, for an interval of the probes and this time, in which the others' reports arrive.
REPORT_SECONDS: Final = 5.0
#: The interval if a report names none, as those of the kernel do.
PROBE_SECONDS: Final = CollectorsSection().storage_interval_seconds
#: Suspicions end after this unless they are renewed.
LASTS_SECONDS: Final = 600.0
#: Late answers of a disk within a day from which an operator is paged; the driver repeats the
#: command each time.
DISK_TIMEOUTS: Final = 3
DISK_WINDOW_SECONDS: Final = 86_400.0
#: The subject key of what the clients of a mount share. A spine is a switch.
_SHARED: Final = {"rack": "rack", "power": "power", "switch": "switch", "spine": "switch"}
#: What the parser calls an NFS client that could not reclaim its locks.
LOCKS_LOST: Final = "locks lost"
#: The disk of a partition or name space: `nvme0n1p2` is on `nvme0`, `sda1` on `sda`.
_DISK: Final = re.compile(r"nvme\d+|sd[a-z]+|vd[a-z]+")
#: What can be a node's own: such a disk, an array, a PCI address, or a mount that is not a pod's.
_OWN: Final = re.compile(
    r"nvme|(?:s|h|x?v)d[a-z]|mmcblk|pmem|bcache|ata\d|md\d|dm-|[0-9a-f]+:|/(?!.*/kubernetes\.io)"
)


@dataclass(slots=True)
class _Disk:
    """Errors of one local disk since `began`."""

    began: float
    late: int = 0
    failed: bool = False
    lost: bool = False


class _Hang(NamedTuple):
    """When a server or mount began to hang, and by when all its clients have probed it since."""

    began: float
    all_probed: float


class StorageRule(Rule):
    """Detects storage that hangs, is full or fails, for one witness.

    Args:
        locate: failing and working parts -> common causes (the graph's answer).
    """

    explains_stalls = ("storage", "kernel")

    def __init__(self, context: RuleContext, locate: Locate) -> None:
        super().__init__(context)
        self.locate = locate
        #: (server or mount) -> nodes whose operations hang there; and nodes that were served
        #: lately.
        self._hanging: dict[str, dict[str, float]] = {}
        self._served: dict[str, dict[str, float]] = {}
        self._suspects: dict[str, Subject] = {}
        self._begun: dict[str, _Hang] = {}
        #: Server or mount -> the newest of the reports that gather.
        self._unjudged: dict[str, tuple[Signal, StoragePayload]] = {}
        #: Stalled job -> when to judge it again, its last progress, and the text of its stall.
        self._deferred: dict[str, tuple[float, float, str]] = {}
        self._disks: dict[tuple[str, str], _Disk] = {}
        self._disk_reserve = TableReserve(MOUNTS_MAX)
        self._mount_reserve = TableReserve(MOUNTS_MAX)

    def reads(self) -> Mapping[str, Handler]:
        return {"storage": self._storage}

    def _storage(self, signal: Signal, payload: StoragePayload, now: float) -> None:
        """Handle the outcome of one operation on a mount, or a report about a disk or a server."""
        node = signal.node
        if node not in self.cluster.row:
            self.cluster.count("storage of an unknown node")
            return
        if payload.disk is not None:
            self._disk(str(node), payload.disk, signal, payload, now)
            return
        where = str(signal.server or payload.server or signal.mount or "?")
        error = payload.error or ""
        state = mount_state(error)
        if state is MountState.FULL:
            self._full(signal, now, error)
            return
        if state is MountState.WRONG_PATH and signal.mount is not None:
            self._wrong_path(signal, WRONG_PATH[error], now)
            return
        is_new = where not in self._served
        if is_new and not self._mount_reserve.admits(str(node), where, len(self._served)):
            self.cluster.count("storage: too many names")
            return
        slow = payload.seconds is not None and payload.seconds >= STORAGE_SECONDS
        if payload.ok is False or slow:
            probed = now + (payload.interval_s or PROBE_SECONDS) + REPORT_SECONDS
            self._begun.setdefault(where, _Hang(now, probed))
            self._hanging.setdefault(where, {})[str(node)] = now
            self._served.setdefault(where, {}).pop(str(node), None)
            if len(self._hanging[where]) <= FEW_CLIENTS:
                self._hangs(where, signal, payload, now)
            else:
                self._unjudged[where] = (signal, payload)
                self.wake_at(now + GATHER_SECONDS)
        else:
            self._served.setdefault(where, {})[str(node)] = now
            if self._hanging.get(where, {}).pop(str(node), None) is not None:
                self._answers(where, str(node), now)
            if signal.mount is not None:
                self.suspicions.retract_subject(
                    "storage.full",
                    Subject(node=node, mount=signal.mount),
                    now,
                    "it takes writes again",
                )

    def advance(self, now: float) -> None:
        """Judge the reports that have gathered, unless all clients are served again."""
        unjudged, self._unjudged = self._unjudged, {}
        for where, (signal, payload) in unjudged.items():
            if self._hanging[where]:
                self._hangs(where, signal, payload, now)
        due = {job: stall for job, stall in self._deferred.items() if now >= stall[0]}
        self._deferred = {job: stall for job, stall in self._deferred.items() if job not in due}
        for job, (_, clock_start_t, text) in due.items():
            state = self.cluster.jobs.get(job)
            if state is not None and state.hang_clock_start_t == clock_start_t:
                self.job_stalled(job, now, text)
        if self._deferred:
            self.wake_at(min(self._deferred.values())[0])

    def _wrong_path(self, signal: Signal, what: str, now: float) -> None:
        """Show one incident for a path, on however many nodes; it is not a fault of theirs."""
        text = f"{signal.mount} {what} on {signal.node}"
        piece = confirmation(now, "storage", signal.subject(), text)
        reason = f"{text}: mount it, or correct [collectors] mounts"
        subject = Subject(mount=signal.mount)
        self._suspect("storage.errors", subject, now, piece, reason, "wrong_path", response="watch")

    # --- remote file systems ---

    def blocked_task(self, node: str, seconds: int, piece: Evidence, now: float) -> None:
        """Handle a task that the kernel reports as blocked in a remote file system.

        It is evidence against the server that does not answer this node. If none is known, it is
        the node's own client, as long as no other node reports the same.
        """
        for where, clients in self._hanging.items():
            subject = self._suspects.get(where)
            if node in clients and subject is not None:
                known = self.suspicions.find("storage.hang", subject)
                if known is not None:
                    self._renew(known, piece, now)
                    return
        self._suspects[_client(node)] = Subject(node=node)
        lasting = seconds >= self.thresholds.blocked_task_seconds
        self._suspect(
            "storage.hang",
            Subject(node=node),
            now,
            piece,
            f"a task of {node} is blocked in a file system",
            "hung_task",
            response="page" if lasting else "watch",
            culprit=self.thresholds.blocked_mount_culprit,
            decisive=False,
        )

    def _hangs(self, where: str, signal: Signal, payload: StoragePayload, now: float) -> None:
        clients = sorted(
            node for node, when in self._hanging[where].items() if now - when <= LASTS_SECONDS
        )
        seconds = payload.seconds and round(payload.seconds, 2)
        text = signal.text or (
            f"{payload.operation} on {where} of {signal.node} takes {seconds} s"
            + (f" ({payload.error})" if payload.error else "")
        )
        piece = confirmation(now, "storage", signal.subject(), text)
        served = [
            node
            for node, when in self._served.get(where, {}).items()
            if now - when <= LASTS_SECONDS
        ]
        names = Subject(mount=signal.mount, server=signal.server)
        alone = len(clients) == 1
        culprit = None
        if alone:
            subject = names | Subject(node=clients[0])
            reason = f"{where} does not answer {clients[0]}" + (
                f", and answers {len(served)} others" if served else ""
            )
            if payload.error == LOCKS_LOST:
                reason = f"{clients[0]} lost its locks on a file server: open files may be damaged"
            known = self.suspicions.find("storage.hang", subject)
            evicted = payload.error == "evicted"
            if served or evicted or (known is not None and known.culprit == "node"):
                culprit = "node"
        elif (domain := self._shared_domain(where, clients, now)) is not None:
            subject, culprit = names | Subject.of(*domain), "switch"
            reason = f"{where} does not answer the {len(clients)} nodes of {domain[0]} {domain[1]}"
            reason += ", and answers others"
        else:
            subject = names if names.names() else Subject(mount=where)
            reason = f"{where} does not answer {len(clients)} nodes"
            if served:  # their next probes may hang as well, after the page has left
                reason += f" so far, of {len(clients) + len(served)} that use it"
        before = self._suspects.get(where) or self._suspects.pop(_client(str(signal.node)), None)
        self._suspects[where] = subject
        jobs = sorted({state.key for node in clients for state in self.cluster.jobs_on(node)})
        self._suspect(
            "storage.hang",
            subject,
            now,
            piece,
            reason,
            "one_client" if alone else "one_place" if culprit else "server",
            response="page",
            culprit=culprit,
            decisive=False,
            details=VoteDetails(
                jobs=jobs,
                clients=len(clients),
                replaces=(
                    vote_key("storage.hang", before, "") if before not in (None, subject) else ()
                ),
            ),
        )
        if before is not None and before != subject:
            self.suspicions.retract_subject("storage.hang", before, now, reason)

    def _shared_domain(self, where: str, clients: list[str], now: float) -> tuple[str, str] | None:
        """Return what the hanging clients share besides the mount, if others are still served.

        That is a subject key and a name.
        """
        begun = self._begun[where].began if where in self._begun else now
        served = self._served.get(where, {})
        working: set[tuple[str, ...]] = {
            ("client", node, where) for node, when in served.items() if when > begun
        }
        causes = (
            self.locate({("client", node, where) for node in clients}, working) if working else []
        )
        if (
            len(causes) != 1
            or causes[0].level not in _SHARED
            or len(causes[0].parts) < len(clients)
        ):
            return None
        return _SHARED[causes[0].level], causes[0].name

    def nodes_late(self, nodes: Sequence[LateNode], now: float) -> None:
        """End a hang that only these nodes have yet to withdraw, if others are served again."""
        late = {self.cluster.nodes[found.row] for found in nodes}
        for where in list(self._begun):
            served = self._served.get(where)
            if served and not late.isdisjoint(self._hanging[where]):
                last = max(served, key=served.__getitem__)
                if served[last] > max(self._hanging[where].values()):
                    self._answers(where, last, now, late)

    def _answers(self, where: str, node: str, now: float, late: Container[str] = ()) -> None:
        # A client that has died meanwhile will never report that it is served again.
        if all(client in late or self._is_silent(client) for client in self._hanging[where]):
            self._hanging[where].clear()
            self._begun.pop(where, None)
            if (subject := self._suspects.pop(where, None)) is not None:
                self.suspicions.retract_subject(
                    "storage.hang", subject, now, f"{where} answers {node} again"
                )

    def _is_silent(self, node: str) -> bool:
        return any(FAULTS[known.fault].loses_host for known in self.suspicions.of_node(node))

    def _may_be_first(self, where: str, subject: Subject, now: float) -> bool:
        """Return whether only older answers show that a lone client's server serves the others."""
        served = self._served.get(where)
        hang = self._begun.get(where)
        if subject.node is None or not served or hang is None or not self.thresholds.is_ongoing:
            return False
        return now < hang.all_probed and max(served.values()) < hang.began

    def job_stalled(self, job: str, now: float, text: str) -> None:
        """Handle a job that makes no progress: storage that hangs under it is the reason."""
        self.advance(now)
        state = self.cluster.jobs.get(job)
        for where, subject in sorted(self._suspects.items()):
            clients = self._hanging.get(where, (subject.node,))  # or else a node's own client
            if state is not None and any(node in state.node_ranks for node in clients):
                piece = confirmation(now, "step", Subject(job=job), text)
                known = self.suspicions.find("storage.hang", subject)
                if known is not None and self._may_be_first(where, subject, now):
                    due = self._begun[where].all_probed
                    self._deferred[job] = (due, state.hang_clock_start_t, text)
                    self.wake_at(due)
                elif known is not None:
                    self._suspect(
                        "storage.hang",
                        subject,
                        now,
                        piece,
                        known.reason,
                        "and_job",
                        response="restart",
                        decisive=False,
                        details=VoteDetails(jobs=[job]),
                        culprit=known.culprit,
                    )

    def _full(self, signal: Signal, now: float, error: str) -> None:
        subject = Subject(node=signal.node, mount=signal.mount)
        piece = confirmation(now, "storage", signal.subject(), signal.text or error)
        self._suspect(
            "storage.full",
            subject,
            now,
            piece,
            f"{signal.mount or 'a file system'} of {signal.node} is full",
            "full",
        )

    # --- local disks ---

    def _disk(
        self, node: str, name: str, signal: Signal, payload: StoragePayload, now: float
    ) -> None:
        """Handle a report about a local disk: lost or read-only, failed, or late."""
        if payload.ok:
            return
        is_own = not payload.attached and _OWN.match(name) is not None
        match = _DISK.match(name)
        name = match[0] if match else name
        disk = self._disks.get((node, name))
        if disk is None or now - disk.began > DISK_WINDOW_SECONDS:
            if not self._disk_reserve.admits(node, name, len(self._disks)):
                self.cluster.count("storage: too many names")
                return
            disk = self._disks[node, name] = _Disk(now)
        if payload.error == "timeout":
            disk.late += 1
        else:
            disk.failed = True
        disk.lost = disk.lost or bool(payload.gone)
        piece = confirmation(
            now,
            "storage",
            Subject(node=node, mount=name),
            signal.text or f"{name}: {payload.error}",
        )
        if disk.lost:
            response, code, what = (
                "drain" if is_own else "page",
                "disk_lost",
                "is lost or read-only",
            )
        elif disk.failed or disk.late >= DISK_TIMEOUTS:
            response, code = "page", "disk_errors"
            what = "reports errors" if disk.failed else "answers late again and again"
        else:
            response, code, what = "watch", "disk_late", "answered late"
        self._suspect(
            "storage.errors",
            Subject(node=node, mount=name),
            now,
            piece,
            f"the {'local disk' if is_own else 'volume'} {name} of {node} {what}",
            code,
            response=response,
            decisive=disk.lost,
            repair=None if is_own else "fix_storage",
        )

    # --- suspicions ---

    def _renew(self, known: Suspicion, piece: Evidence, now: float) -> None:
        """Add evidence to a suspicion and leave the rest as it is."""
        self._suspect(
            known.fault,
            known.subject,
            now,
            piece,
            known.reason,
            known.reason_code,
            response=known.response,
            culprit=known.culprit,
            decisive=known.decisive,
        )

    def _suspect(
        self,
        fault: str,
        subject: Subject,
        now: float,
        piece: Evidence,
        reason: str,
        code: str,
        *,
        response: str | None = None,
        details: VoteDetails | None = None,
        culprit: str | None = None,
        decisive: bool | None = True,
        repair: str | None = None,
    ) -> None:
        self.suspicions.suspect(
            fault,
            subject,
            now=now,
            evidence=(piece,),
            reason=reason,
            reason_code=code,
            response=response,
            decisive=decisive,
            lasts=LASTS_SECONDS,
            details=details,
            culprit=culprit,
            repair=repair,
        )


def _client(node: str) -> str:
    """Return the name under which a node's own client is kept beside mounts and servers."""
    return f"client of {node}"
