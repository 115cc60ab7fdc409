"""Limits what a node's agent may report: its own node, and jobs that have ranks on it.

An agent with a credential of its own may be in the hands of an attacker. So what it reports about
other nodes counts only where they agree:

- A signal about a rank counts if the job's known members have that rank on the node. While members
  are changing it waits. What a node reads of ranks elsewhere, in a log that all ranks share, counts
  as a report about the job, not about those ranks.
- A node joins a known job only if a member confirms it, if a restart gave it a slot, or if the job
  no longer runs where it was. Where members report only their own ranks, it may fill a vacant rank.
- A description that places ranks on other nodes waits until those nodes report the job, too.

An honest agent passes on what its users report, and cannot determine who owns a job on other nodes.
So the job of a tenant whose name and id another's job already has gets an id of its own, and
both are watched. Only this rule also holds for agents with the token that all nodes share.

No I/O; time is an argument.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from msgspec import structs

from detectors.witness.intake.job_descriptions import Slots
from detectors.witness.intake.job_membership import typed_job
from detectors.witness.intake.job_reports import JobReport, JobReports, StartReports
from outrider.base.rank_environment import is_user_id
from outrider.model.coverage import Gap
from outrider.model.fleet import Job
from outrider.model.job_keys import (
    JobUser,
    Tenant,
    given_id,
    id_of,
    is_pod,
    job_id_of,
    job_key,
    name_of,
    own_id,
)
from outrider.signals import Signal, reported_key

#: Kinds that witnesses and operators produce, never agents.
NOT_FROM_AGENTS: Final = frozenset(
    {"heartbeat", "power", "maintenance", "witness", "node_report", "metrics_store", "suspension"}
    | {"drained_nodes", "shared_nodes", "ended_jobs", "part_accepted"}
)
#: Sources that only witnesses, operators and the configuration have.
RESERVED_SOURCES: Final = frozenset({"operator", "witness", "site"})
#: Sources whose signals come from the processes of a node's users.
USER_SOURCES: Final = frozenset({"launcher", "sdk", "page", "agent", "processes"})
#: Kinds that are read in a log, which may be that of all ranks of a job.
READ_IN_LOGS: Final = frozenset({"step", "collective_timeout", "collective_error", "rank_error"})
#: How long a signal waits for the members of its job, seconds. Agents report membership at once.
#: While that report waits, so do the node's signals: they may show that its ranks have ended.
WAIT_SECONDS: Final = 30.0
#: How long a report of a job waits, seconds: agents repeat it every five minutes.
REPORT_SECONDS: Final = 400.0
#: Without a report of some nodes for this long, a majority of those named is enough, seconds.
MAJORITY_SECONDS: Final = 10.0
#: Signals of one node about one job that wait, and jobs about which any wait.
WAITING_MAX: Final = 256
WAITING_JOBS_MAX: Final = 1_000
#: Jobs that one node reports at once, more than any node runs; and jobs reported in all.
JOBS_OF_NODE_MAX: Final = 64
JOBS_MAX: Final = 10_000
#: A job counts for its node while it runs, and at least this long after a report, seconds.
JOB_COUNTS_SECONDS: Final = 60.0
#: A node's ranks that are in no watched job for this long are a blind spot, seconds.
UNWATCHED_SECONDS: Final = 120.0
#: If more nodes wait for a job, a report that changes nothing leaves them to the next tick.
RETRIED_AT_ONCE_MAX: Final = 64

_MISSING_RANKS_REASON: Final = (
    "its other ranks have not started, or run where no agent reports them"
)
_USER_MISMATCH_REASON: Final = (
    "ranks are missing, and another user runs a job of this name: if that is the same job, "
    "use one account or namespace on all nodes, or on hosts a UUID in OUTRIDER_LAUNCH"
)
_NO_REPORTS: Final = JobReports()
#: Kinds that are reported only once, and show that a rank has ended.
_RANK_ENDS: Final = frozenset({"process_exit", "rank_error"})


@dataclass(slots=True)
class _Waiting:
    """What waits of one node about one job, each with the time when it was received.

    Attributes:
        reports: its description of the whole job and its report of its own ranks, oldest first.
    """

    reports: list[tuple[float, Signal, JobReport]] = field(default_factory=list)
    signals: deque[tuple[float, Signal]] = field(default_factory=lambda: deque(maxlen=WAITING_MAX))


class NodeRights:
    """Lets through what agents may report.

    Args:
        jobs: where the ranks of each job are.
        is_silent: returns whether a node sends no heartbeats, as far as this witness can tell.
        is_over: returns whether a job no longer runs where its members were.
        user_of: returns the user who runs a known job; None: that is not known.
        key_of: returns the key of a signal's job, by which all of these name it.

    Attributes:
        refused: signals that were not let through, by reason.
        assigned: job -> spares to which recent restarts move its slots.
        on_wait: called with each signal that has to wait for the members of its job.
    """

    def __init__(
        self,
        jobs: Mapping[str, Job],
        is_silent: Callable[[str], bool],
        is_over: Callable[[str], bool],
        user_of: Callable[[str], JobUser | None] = lambda job: None,
        key_of: Callable[[Signal], str] = reported_key,
    ) -> None:
        self._key_of = key_of
        self._user_of = user_of
        self._jobs = jobs
        self._is_silent = is_silent
        self._is_over = is_over
        self._reports: OrderedDict[str, JobReports] = OrderedDict()
        #: Node -> jobs that it reports and when it last did, the newest at the end.
        self._reported_by: dict[str, OrderedDict[str, float]] = {}
        self._waiting: OrderedDict[str, dict[str, _Waiting]] = OrderedDict()
        self._members_of: dict[str, tuple[Job, frozenset[str]]] = {}
        #: Job -> a node whose report was missing at the last check of a description.
        self._awaited: dict[str, str] = {}
        #: Large job -> the job as it was known, and whether it is over; until the tick.
        self._over: dict[str, tuple[Job, bool]] = {}
        self.assigned: Mapping[str, set[str]] = {}
        self.refused: Counter[str] = Counter()
        self.on_wait: Callable[[Signal], None] = lambda signal: None

    def admit(self, node: str | None, signal: Signal, now: float) -> Iterator[Signal]:
        """Yield what may be judged now: the signal, and earlier ones that waited for it.

        Each must be judged before the next is asked for, because it may change a job's members.

        Args:
            node: whose credential the sender has; None: one that is not bound to a node.
        """
        signal = self._with_own_id(signal)
        if signal.kind == "process_exit" and (reports := self._reports.get(self._key_of(signal))):
            reports.note_exit(node or signal.node or "")
        if node is None:
            if signal.kind == "job" and signal.node is not None and signal.job is not None:
                self._note(signal.node, signal, now)
            if self._is_early_end(signal.node, signal):
                self.on_wait(signal)
                self.hold(signal, now)
            else:
                yield signal
            return
        own = of_node(signal, node)
        if own is None:
            self.refused["foreign"] += 1
        elif own.job is None:
            yield own
        elif own.kind == "job":
            yield from self._admit_report(node, own, self._key_of(own), now)
        else:
            yield from self._admit_of_job(node, own, self._key_of(own), now)

    def admits_whole(self, node: str | None, summary: Signal) -> bool:
        """Return whether `admit` would only yield each signal of a summary as it is."""
        shared = structs.replace(summary, data=summary.data["same"])
        key = self._key_of(shared)
        job = self._jobs.get(key)
        has_users = "user" in summary.data["each"] or "tenant" in summary.data["each"]
        if job is None or has_users or self._with_own_id(shared) is not shared:
            return False
        if node is None:
            return True
        if of_node(summary, node) is not summary or node in self._waiting.get(key, ()):
            return False
        slots, ranks = job.slots, summary.data["ranks"]
        if isinstance(slots, Slots) and ranks == slots.ranks_of.get(node):
            return True
        return all(0 <= rank < len(slots) and slots[rank][0] == node for rank in ranks)

    def _admit_report(self, node: str, signal: Signal, job: str, now: float) -> Iterator[Signal]:
        report = typed_job(signal)
        if report is None:
            self.refused["malformed_job"] += 1
        elif not self._make_room(node, job, (JobUser.of(report.data) or JobUser()).key, now):
            self.refused["too_many_jobs"] += 1
        else:
            new = self._note(node, report, now)
            waiting = self._queue(job, node)
            # Few nodes describe a large job, so the reports of their ranks must not displace that.
            waiting.reports = [
                (received, earlier, old)
                for received, earlier, old in waiting.reports
                if old.nodes and not new.nodes and old.start == new.start
            ]
            waiting.reports.append((now, report, new))
            yield from self._retry(job, node, now)

    def _admit_of_job(self, node: str, signal: Signal, job: str, now: float) -> Iterator[Signal]:
        waiting = self._waiting.get(job, {}).get(node)
        if waiting is None or not waiting.signals:
            allowed = self._allowed_part(node, signal)
            if allowed is not None:
                yield allowed
                return
        report = self._reports.get(job, _NO_REPORTS).get(node)
        if report is None or (signal.rank is not None and signal.rank not in report.ranks):
            self.refused["foreign_job"] += 1
            return
        self.on_wait(signal)
        self.hold(signal, now)
        yield from self._retry(job, node, now)

    def hold(self, signal: Signal, now: float) -> None:
        """Let a signal wait until its node is known to have its rank."""
        self._queue(self._key_of(signal), str(signal.node)).signals.append((now, signal))

    def advance(self, now: float) -> Iterator[Signal]:
        """Yield signals that have waited and may be judged now; drop those that are too old."""
        self._over.clear()
        self._awaited = {job: node for job, node in self._awaited.items() if job in self._waiting}
        for job in list(self._waiting):
            for node in list(self._waiting.get(job, ())):
                yield from self._retry(job, node, now)

    def forget_job(self, key: str) -> None:
        """Forget the reports of a job that is over, unless some wait: those are of a new start."""
        self._members_of.pop(key, None)
        if key not in self._waiting:
            for node in self._reports.pop(key, ()):
                self._reported_by[node].pop(key, None)

    def may_copy(self, node: str, partner: str, job: str, rank: int) -> bool:
        """Return whether a node has a rank whose state the partner may keep for it."""
        return any(
            known.slots[rank][0] == node and partner in self._members(key)
            for key, known in self._jobs.items()
            if known.job == job and 0 <= rank < len(known.slots)
        )

    def unwatched(self, now: float) -> dict[str, tuple[Gap, ...]]:
        """Return node -> a gap for each job that has long had ranks there and is not watched."""
        stray: dict[str, list[str]] = {}
        for key, reports in self._reports.items():
            watched = frozenset() if self._is_split(key) else self._members(key)
            attempt = self._jobs[key].attempt if key in self._jobs else 0
            for node in set(reports) - watched:
                report = reports.get(node)
                if report is None or self._is_silent(node):
                    continue
                if key not in self._jobs and report.start[0] != id_of(key):
                    continue  # the job was known without an id, and now has its own key
                is_recent = now - self._reported_by[node][key] < REPORT_SECONDS
                runs = report.ranks and report.attempt >= attempt and is_recent
                if runs and now - report.since_t >= UNWATCHED_SECONDS:
                    stray.setdefault(key, []).append(node)
        namesakes = Counter(map(_as_given, self._reports if stray else ()))
        gaps: dict[str, tuple[Gap, ...]] = {}
        for key, nodes in stray.items():
            reason = (
                _USER_MISMATCH_REASON if namesakes[_as_given(key)] > 1 else _MISSING_RANKS_REASON
            )
            for node in nodes:
                gaps[node] = (*gaps.get(node, ()), Gap(kinds=("jobs",), job=key, reason=reason))
        return gaps

    # --- two users with one key ---

    def _with_own_id(self, signal: Signal) -> Signal:
        """Return a signal with an id that no other user's job of its name has."""
        if not signal.job:
            return signal
        sent = str(signal.data.get("launch") or "")
        launch = given_id(sent)  # only witnesses add a user
        plain = signal if launch == sent else _with_launch(signal, launch)
        if (user := self._sender_of(plain)) is None:
            return plain
        own = _own_key(signal.job, launch, user.key)
        if is_user_id(launch) and (former := self._former_id(plain, own, user)):
            return _with_launch(signal, former)
        holder = self._holder(self._key_of(plain))
        is_free = holder.shares_job(user, launch) if holder else own not in self._reports
        if (is_free and own not in self._jobs) or id_of(own) == launch:
            return plain
        return _with_launch(signal, id_of(own))

    def _former_id(self, signal: Signal, own: str, user: JobUser) -> str:
        """Return the id that a running job had before its node gave its user ID another name."""
        node = signal.node or ""
        reported = self._reported_by.get(node, ())
        if own in reported or is_pod(user.tenant):
            return ""
        for key in reported:
            if name_of(key) != signal.job or not is_user_id(id_of(key)) or key not in self._jobs:
                continue
            report = self._reports.get(key, _NO_REPORTS).get(node)
            is_same = report and report.user.uid == user.uid and not is_pod(report.user.tenant)
            if is_same and not (signal.kind == "job" and self._is_over(key)):
                return id_of(key)
        return ""

    def _is_split(self, key: str) -> bool:
        """Return whether a node that a job's description lists reports it as another user's."""
        absent = self._members(key).difference(self._reports[key])
        others = (other for node in absent for other in self._reported_by.get(node, ()))
        return any(_as_given(other) == _as_given(key) for other in others)

    def _sender_of(self, signal: Signal) -> JobUser | None:
        """Return the user whose process has caused a signal. Agents of 0.5.0 only report jobs'."""
        if user := JobUser.of(signal.data):
            return user
        node, launch = signal.node or "", signal.data.get("launch")
        if signal.source not in USER_SOURCES or node in self._members(self._key_of(signal)):
            return None
        for key in self._reported_by.get(node, ()):
            if name_of(key) == signal.job and (not launch or given_id(id_of(key)) == launch):
                return self._holder(key)
        return None

    def _holder(self, key: str) -> JobUser | None:
        """Return the user whose job has a key; None: it is free."""
        return self._user_of(key) or self._reports.get(key, _NO_REPORTS).user()

    # --- what waits ---

    def _queue(self, job: str, node: str) -> _Waiting:
        waiting = self._waiting.setdefault(job, {}).setdefault(node, _Waiting())
        if len(self._waiting) > WAITING_JOBS_MAX:
            self._waiting.popitem(last=False)
            self.refused["too_many"] += 1
        return waiting

    def _retry(self, job: str, node: str, now: float) -> Iterator[Signal]:
        """Yield what one node may report now; if that is the job itself, also what others may."""
        waiting = self._waiting.get(job, {}).get(node)
        reports = len(waiting.reports) if waiting is not None else 0
        known = self._jobs.get(job)
        yield from self._retry_node(job, node, now)
        if waiting is None or len(waiting.reports) == reports:
            return
        others = self._waiting.get(job, {})
        if self._jobs.get(job) is not known:
            retried = list(others)
        elif len(others) <= RETRIED_AT_ONCE_MAX:  # a report changes nothing for signals of others
            retried = [other for other, other_state in others.items() if other_state.reports]
        else:
            return
        for other in retried:
            yield from self._retry_node(job, other, now)

    def _retry_node(self, job: str, node: str, now: float) -> Iterator[Signal]:
        waiting = self._waiting.get(job, {}).get(node)
        if waiting is None:
            return
        for _ in range(len(waiting.reports)):
            received, signal, report = entry = waiting.reports.pop(0)
            if self._may_describe(job, node, report, now - received):
                yield structs.replace(signal, t=now)
            elif now - received < REPORT_SECONDS:
                waiting.reports.append(entry)
            else:
                self.refused["unconfirmed_job"] += 1
        for _ in range(len(waiting.signals)):
            received, signal = waiting.signals.popleft()
            allowed = self._allowed_part(node, signal)
            if allowed is not None:
                yield structs.replace(allowed, t=now)
            elif now - received < WAIT_SECONDS or waiting.reports:
                waiting.signals.append((received, signal))
            elif job in self._jobs:
                self.refused["foreign_rank"] += 1
            else:
                yield structs.replace(signal, t=now)
        if not waiting.reports and not waiting.signals:
            queues = self._waiting.get(job, {})
            queues.pop(node, None)
            if not queues:
                self._waiting.pop(job, None)

    def _allowed_part(self, node: str, signal: Signal) -> Signal | None:
        """Return what a node may report of its ranks, or of a job that it is a member of."""
        key = self._key_of(signal)
        job = self._jobs.get(key)
        rank = signal.rank
        if job is None:  # nothing is judged of it
            return None if self._is_early_end(node, signal) else signal
        if rank is not None and 0 <= rank < len(job.slots) and job.slots[rank][0] == node:
            return signal
        if node not in self._members(key):
            return None
        if rank is None:
            return signal
        report = self._reports.get(key, _NO_REPORTS).get(node)
        if signal.kind in READ_IN_LOGS and (report is None or rank not in report.ranks):
            return structs.replace(signal, rank=None)
        return None

    def _is_early_end(self, node: str | None, signal: Signal) -> bool:
        """Return whether a node's rank has ended before the other nodes have reported its job."""
        if signal.kind not in _RANK_ENDS or node is None:
            return False
        key = self._key_of(signal)
        report = self._reports.get(key, _NO_REPORTS).get(node)
        return key not in self._jobs and report is not None and signal.rank in report.ranks

    # --- reports of jobs ---

    def _make_room(self, node: str, job: str, user: Tenant, now: float) -> bool:
        """Return whether a node may report a job.

        If need be it replaces one that is over, or the newest of the user who has most.
        """
        own_reports = self._reported_by.get(node)
        if own_reports is None or job in own_reports or len(own_reports) < JOBS_OF_NODE_MAX:
            return True
        for key, reported_t in own_reports.items():
            if now - reported_t < JOB_COUNTS_SECONDS:
                break
            if key not in self._jobs or self._is_over(key):
                self._forget(node, key)
                return True
        by_user: dict[Tenant, list[str]] = {}
        for key in own_reports:
            if (report := self._reports.get(key, _NO_REPORTS).get(node)) is not None:
                by_user.setdefault(report.user.key, []).append(key)
        most = max(by_user.values(), key=len, default=[])
        if is_unfair := len(most) > len(by_user.get(user, ())) + 1:
            self._forget(node, most[-1])
        return is_unfair

    def _forget(self, node: str, job: str) -> None:
        """Forget a node's report of a job, and what waits with it."""
        del self._reported_by[node][job]
        self._members_of.pop(job, None)
        if job in self._reports:
            self._reports[job].remove(node)
        self._waiting.get(job, {}).pop(node, None)
        for table in (self._reports, self._waiting):
            if job in table and not table[job]:
                del table[job]

    def _note(self, node: str, signal: Signal, now: float) -> JobReport:
        """Keep what a node reports of a job, and return it."""
        key = self._key_of(signal)
        report = self._reports.setdefault(key, JobReports()).add(node, signal)
        self._reports.move_to_end(key)
        own_reports = self._reported_by.setdefault(node, OrderedDict())
        own_reports[key] = now
        own_reports.move_to_end(key)
        if len(own_reports) > JOBS_OF_NODE_MAX:
            self._forget(node, next(iter(own_reports)))
        if len(self._reports) > JOBS_MAX:
            self._reports.popitem(last=False)
        return report

    def _may_describe(self, key: str, node: str, report: JobReport, waited: float) -> bool:
        """Return whether a node's report of a job can be taken as it is."""
        reports = self._reports.get(key, _NO_REPORTS)
        if node not in reports:
            return False  # the node has reported many other jobs since
        members = self._members(key)
        assigned = self.assigned.get(key, ()) if members else ()
        if not members or node in members or node in assigned:
            return self._is_agreed(key, node, report, waited, members, assigned)
        totals = reports.totals(members, assigned)
        if self._is_vouched_for(key, node, report, totals.of_start(report.start)):
            return self._is_agreed(key, node, report, waited, members, assigned)
        if report.nodes and node not in report.nodes:
            return False  # it would start the job over as soon as that has ended
        if not (totals.outnumbers(report) or self._has_left(key)):
            return False
        return self._is_agreed(key, node, report, waited, frozenset(), ())

    def _has_left(self, key: str) -> bool:
        """Return what `is_over` does, which may look at every node of the job."""
        known, is_over = self._over.get(key, (None, False))
        if known is not self._jobs[key]:
            is_over = self._is_over(key)
            if len(self._reports[key]) > RETRIED_AT_ONCE_MAX:
                self._over[key] = (self._jobs[key], is_over)
        return is_over

    def _is_agreed(
        self,
        key: str,
        node: str,
        report: JobReport,
        waited: float,
        members: frozenset[str],
        assigned: Collection[str],
    ) -> bool:
        """Return whether the nodes that a report adds to a job have reported that job, too."""
        reports = self._reports[key]
        is_late = waited >= MAJORITY_SECONDS
        awaited = self._awaited.get(key, "")
        is_needed = awaited in report.nodes and awaited not in members and awaited not in assigned
        if is_needed and self._is_missing(awaited, reports) and not is_late:
            return False
        others = (report.nodes - members).difference(assigned, (node,))
        missing = [other for other in others if self._is_missing(other, reports)]
        if missing:
            self._awaited[key] = missing[0]
        agreeing = len(others) + 1 - len(missing)
        return not missing or (is_late and agreeing >= 2 and agreeing > len(missing))

    def _is_vouched_for(self, key: str, node: str, report: JobReport, same: StartReports) -> bool:
        """Return whether the members' reports of the `same` start have this node or room for it."""
        if any(node in nodes for nodes in same.named):
            return True
        if not report.ranks or max(report.ranks) >= report.world:
            return False
        attempts = [attempt for world, attempt in same.runs if world == report.world]
        if not attempts or any(rank in same.ranks for rank in report.ranks):
            return False
        job = self._jobs[key]
        if report.world != len(job.slots) or max(attempts) > job.attempt:
            return True
        # A witness that has just started lacks the reports of some members.
        return not any(self._is_missing(job.slots[rank][0], same.nodes) for rank in report.ranks)

    def _is_missing(self, node: str, reports: Container[str]) -> bool:
        """Return whether a node is alive but does not report a job."""
        return node not in reports and not self._is_silent(node)

    def _members(self, key: str) -> frozenset[str]:
        """Return the nodes of a known job, spares included."""
        job = self._jobs.get(key)
        if job is None:
            self._members_of.pop(key, None)
            return frozenset()
        known = self._members_of.get(key)
        if known is None or known[0] is not job:
            known = self._members_of[key] = job, frozenset({node for node, _ in job.slots})
        return known[1]


@lru_cache(maxsize=256)  # every rank of a job has the same
def _own_key(name: str, launch: str, user: Tenant) -> str:
    return job_key(name, own_id(launch, user))


def _as_given(key: str) -> str:
    return job_key(name_of(key), job_id_of(id_of(key)))


def _with_launch(signal: Signal, launch: str) -> Signal:
    return structs.replace(signal, data={**signal.data, "launch": launch})


def of_node(signal: Signal, node: str) -> Signal | None:
    """Return what a node's agent may report without regard to jobs; None: nothing.

    It speaks about its own node; only an answer to a probe is about another one.
    """
    if signal.kind in NOT_FROM_AGENTS or signal.source in RESERVED_SOURCES:
        return None
    if signal.witness is not None or signal.job == "":
        return None
    if signal.kind == "probe":
        return structs.replace(signal, data={**signal.data, "by": node}, job=None)
    if signal.node not in (None, node):
        return None
    if signal.kind == "job" and (signal.job is None or "over" in signal.data):
        return None
    return signal if signal.node == node else structs.replace(signal, node=node)
