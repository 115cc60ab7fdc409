"""Decide which processes of a node are ranks. No I/O.

The environment alone is not enough, because every helper of a rank inherits it. A rank is what a
scheduler or launcher has started: the topmost process with the rank's variables. All below it are
its helpers. If that process is a wrapper, such as a shell, the programs below it run before, beside
or as the trainer: the rank lives as long as the wrapper, whichever of them ends.

A process that starts ranks is none itself, and neither are its other children.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from outrider.base.rank_environment import (
    RANK_VARIABLES,
    job_name,
    launch_of,
    local_rank_of,
    number_of,
    rank_of,
    restarts_differ_by_node,
    restarts_of,
    start_of,
    torchrun_name,
)
from outrider.model.job_keys import JobUser, Tenant, id_for_user, job_key, own_id
from outrider.protocol.pod_jobs import PodJob

#: Programs that end with the one that they run. A batch script may not, but Slurm has its text.
_STARTERS: Final = frozenset(
    {"srun", "slurmstepd", "slurm_script", "mpirun", "orted", "prterun"}
    | {"env", "tini", "dumb-init", "sudo"}
)
#: Programs that only run others, and so never show which job a rank belongs to. One that is missing
#: here is taken for the rank's program, and still hides the helpers below it.
WRAPPERS: Final = _STARTERS | {"bash", "sh", "dash", "zsh"}
#: Workers of Ray that are followed on one node.
WORKERS_MAX: Final = 64


@dataclass(frozen=True)
class ProcessInfo:
    """One process. `environment` holds only the variables that identify a rank."""

    pid: int
    parent: int
    #: Clock ticks since boot.
    start_ticks: int
    command: str
    environment: dict[str, str] = field(default_factory=dict)
    #: How often its environment has been read.
    reads: int = 1
    user: int = 0
    #: As the function of this name returns it.
    pod_tenant: str | None = ""
    #: Name of its executable: for a script, `command` is the script's.
    executable: str = ""
    #: Its process group; 0: unknown.
    group: int = 0
    #: Processor time that it has used, in clock ticks.
    cpu_ticks: int = 0
    #: It is `outrider run`.
    is_launcher: bool = False
    #: It was found to be no rank. It stays so when the process that showed this has ended.
    is_excluded: bool = False
    #: Uid of its pod, if that decides which job it belongs to: it cannot name its job itself.
    pod: str = ""

    @property
    def tenant(self) -> Tenant:
        return self.pod_tenant or self.user

    @property
    def may_be_rank(self) -> bool:
        """Whether its environment has the number of a rank."""
        return not RANK_VARIABLES.isdisjoint(self.environment)

    @property
    def is_wrapper(self) -> bool:
        """Whether it only runs other programs."""
        return self.command in WRAPPERS or self.executable in WRAPPERS


@dataclass(frozen=True)
class RankProcess:
    """A rank, and the process that runs its program.

    gpu: its local rank.
    launch: which submission of the job it belongs to; empty: unknown.
    base: the job's attempt, where torchrun's agents count restarts for each node and `attempt`
        includes them. None: `attempt` is the job's.
    launcher: which launcher's variables identify it.
    oom_file, oom_kills: its cgroup's `memory.events`, and the OOM kills counted there at first.
    user: number of the user that it runs as.
    pod_tenant: the tenant of its pod; empty: it is in none.
    launcher_user: that of the `outrider run` that has started it; None: there is none.
    wrapper: pid of the topmost wrapper that runs this rank alone; 0: there is none. Below one,
        `pid` is the program that has used most processor time.
    """

    job: str
    rank: int
    pid: int
    start_ticks: int
    attempt: int = 1
    gpu: int | None = None
    launcher: str = ""
    launch: str = ""
    base: int | None = None
    pod: str = ""
    oom_file: str = ""
    oom_kills: int = 0
    user: int = 0
    pod_tenant: str = ""
    wrapper: int = 0
    launcher_user: int | None = None

    @property
    def job_key(self) -> str:
        return job_key(self.job, own_id(self.launch, self.pod_tenant or self.user))

    @property
    def job_user(self) -> JobUser:
        uid = self.user if self.launcher_user is None else self.launcher_user
        return JobUser(uid, self.pod_tenant or uid)

    @property
    def root(self) -> int:
        """The pid whose end is the rank's exit."""
        return self.wrapper or self.pid


def with_pod_job(process: ProcessInfo, pods: Mapping[str, PodJob]) -> ProcessInfo:
    """Return a process with the variables that its pod's job implies; none until that is known."""
    if not process.pod:
        return process
    if (job := pods.get(process.pod)) is None:
        return replace(process, environment={})
    own = {name: value for name, value in process.environment.items() if name != "HOSTNAME"}
    implied = {
        "OUTRIDER_JOB": job.name or job_name(own) or torchrun_name(own),
        "OUTRIDER_LAUNCH": job.launch,
        "POD_NAMESPACE": job.namespace,
        "JOBSET_NAME": job.jobset,
    }
    return replace(process, environment=implied | own)


def _key_of(process: ProcessInfo) -> str:
    launch = own_id(launch_of(process.environment), process.tenant)
    return job_key(job_name(process.environment), launch)


def identify_rank(process: ProcessInfo) -> RankProcess | None:
    """Return the rank that a process's environment describes, or None."""
    if not process.may_be_rank:
        return None
    environment = process.environment
    job = job_name(environment)
    rank, launcher = rank_of(environment)
    if rank is None or not job:
        return None
    start = start_of(environment)
    return RankProcess(
        job=job,
        rank=rank,
        pid=process.pid,
        start_ticks=process.start_ticks,
        attempt=start + restarts_of(environment),
        gpu=local_rank_of(environment),
        launcher=launcher,
        launch=id_for_user(launch_of(environment), process.tenant),
        base=start if restarts_differ_by_node(environment) else None,
        user=process.user,
        pod_tenant=process.pod_tenant or "",
    )


class ProcessTree:
    """Finds the ranks among the processes of a node.

    Args:
        known: the `root` of each rank that was found before.
        attached: pids of the ranks that use the SDK.

    Attributes:
        ranks: one for each rank.
        excluded: pids of helpers, and of processes that start ranks.
        rivals: pids of programs that were started like a rank, but are less busy than that one.
    """

    def __init__(
        self,
        processes: Iterable[ProcessInfo],
        known: Collection[int] = (),
        attached: Collection[int] = (),
    ) -> None:
        self._processes = {process.pid: process for process in processes}
        self._known = known
        self._named = {
            pid: rank
            for pid, process in self._processes.items()
            if (rank := identify_rank(process))
        }
        self.excluded = {pid for pid, process in self._processes.items() if process.is_excluded}
        self.rivals: set[int] = set()
        self._exclude_starters()
        programs = [
            pid
            for pid in self._named
            if pid not in self.excluded and not self._processes[pid].is_wrapper
        ]
        helpers = {pid for pid in programs if self._is_helper(pid, attached)}
        self.excluded |= helpers
        programs = [pid for pid in programs if pid not in helpers]
        #: Pid -> the ranks that the programs below it have.
        self._below: dict[int, set[int]] = defaultdict(set)
        for pid in programs:
            for ancestor in self._ancestors(pid):
                self._below[ancestor.pid].add(self._named[pid].rank)
        self.ranks = self._one_for_each_rank(self._keep_main_step(self._with_wrappers(programs)))

    def is_between_programs(self, rank: RankProcess) -> bool:
        """Return whether a rank that was found before lives on in its wrapper alone."""
        wrapper = self._processes.get(rank.wrapper)
        if wrapper is None or wrapper.pid in self.excluded or wrapper.pid in self._below:
            return False
        return all((other.job_key, other.rank) != (rank.job_key, rank.rank) for other in self.ranks)

    def is_related(self, pid: int, others: Collection[int]) -> bool:
        """Return whether a process is one of `others`, or above one of them."""
        known = (other for other in others if other in self._processes)
        return pid in others or any(
            ancestor.pid == pid for other in known for ancestor in self._ancestors(other)
        )

    def ray_workers(self, roots: Collection[int]) -> dict[int, tuple[int, ...]]:
        """Return those of these processes below which Ray runs, each with its busy workers."""
        found: dict[int, tuple[int, ...]] = {}
        for pid, process in sorted(self._processes.items()):
            is_worker = process.command.startswith("ray::") and process.command != "ray::IDLE"
            if is_worker or process.command == "raylet":
                for root in (above.pid for above in self._ancestors(pid) if above.pid in roots):
                    found[root] = (*found.get(root, ()), *[pid] * is_worker)[:WORKERS_MAX]
        return found

    def is_in_script(self, pid: int) -> bool:
        """Return whether a shell or another program of the job waits for a rank or its torchrun.

        Such a parent shares its child's process group, which a scheduler's daemon does not. A shell
        may give its child another, as with `set -m`.
        """
        if pid not in self._processes:
            return False
        above = list(self._ancestors(pid))
        groups = {self._processes[pid].group}
        torchrun = next((ancestor for ancestor in above if not ancestor.is_wrapper), None)
        if torchrun and self._has(pid, "TORCHELASTIC_RUN_ID"):
            groups.add(torchrun.group)
            above.remove(torchrun)
        groups.update(parent.group for parent in above[:1] if parent.is_wrapper)
        return any(p.group and p.group in groups and p.command not in _STARTERS for p in above)

    def _ancestors(self, pid: int) -> Iterator[ProcessInfo]:
        """Yield the parent, its parent and so on. Reused pids may form a loop."""
        seen = {pid}
        while (pid := self._processes[pid].parent) in self._processes and pid not in seen:
            seen.add(pid)
            yield self._processes[pid]

    def _has(self, pid: int, variable: str) -> bool:
        return variable in self._processes[pid].environment

    def _exclude_starters(self) -> None:
        """Exclude the processes with a task's variables that start ranks.

        Those are `outrider run`, torchrun, any program that gives its children different ranks, and
        the processes above them. One child with a `RANK` of its own is not enough: scripts copy
        `SLURM_PROCID` there, and their helpers inherit it.
        """
        started = [pid for pid, process in self._processes.items() if process.is_launcher]
        self.excluded.update(started)
        started += (pid for pid in self._named if self._has(pid, "TORCHELASTIC_RUN_ID"))
        numbered: dict[int, dict[int, int]] = defaultdict(dict)  # parent -> rank -> pid
        for pid, rank in self._named.items():
            parent = self._processes[pid].parent
            is_numbered = parent in self._named and self._numbering(pid) != self._numbering(parent)
            if is_numbered and not self._has(pid, "TORCHELASTIC_RUN_ID"):
                numbered[parent][rank.rank] = pid
        siblings = [pid for some in numbered.values() if len(some) > 1 for pid in some.values()]
        self.excluded.difference_update(siblings)  # the first may have been seen alone
        for pid in (*started, *siblings):
            above = [
                ancestor.pid for ancestor in self._ancestors(pid) if ancestor.pid in self._named
            ]
            # What a worker of torchrun starts is its helper, even another torchrun.
            if not any(self._has(ancestor, "TORCHELASTIC_RUN_ID") for ancestor in above):
                self.excluded.update(above)

    def _is_helper(self, pid: int, attached: Collection[int]) -> bool:
        """Return whether a program only has its variables from a rank, or from a starter."""
        if self._has(pid, "OUTRIDER_LAUNCHER") and self.launcher_of(pid) is None:
            return True
        for ancestor in self._ancestors(pid):
            if ancestor.pid in attached:
                return True
            if ancestor.pid not in self._named:
                continue
            if ancestor.pid not in self.excluded:
                if not ancestor.is_wrapper:
                    return True
            elif self._numbering(pid) == self._numbering(ancestor.pid):
                return True
        return False

    def _numbering(self, pid: int) -> tuple[str | None, ...]:
        """Return the variables of which a starter sets at least one for its ranks."""
        environment = self._processes[pid].environment
        names = ("RANK", "LOCAL_RANK", "TORCHELASTIC_RUN_ID", "SLURM_PROCID", "SLURM_STEP_ID")
        return tuple(map(environment.get, names))

    def launcher_of(self, pid: int) -> ProcessInfo | None:
        """Return the `outrider run --no-python` that has started a program or its wrapper, if any.

        Other ranks of that launcher show its supervisor's environment, which names no rank.
        So a process with their variables is a helper.
        """
        if pid not in self._processes:
            return None
        above = (ancestor for ancestor in self._ancestors(pid) if not ancestor.is_wrapper)
        parent, launcher = next(above, None), next(above, None)
        if parent is None or parent.may_be_rank or launcher is None or not launcher.is_launcher:
            return None
        return launcher

    def _with_wrappers(self, programs: list[int]) -> list[RankProcess]:
        """Return one rank for each topmost wrapper, and for each program without one."""
        ranks: dict[int, RankProcess] = {}
        for pid in sorted(programs, key=self._work):
            root = self._processes[pid]
            for ancestor in self._ancestors(pid):
                if not self._wraps(ancestor, root) or len(self._below[ancestor.pid]) > 1:
                    break
                root = ancestor
            ranks[root.pid] = replace(self._named[pid], wrapper=0 if root.pid == pid else root.pid)
        return list(ranks.values())

    def _work(self, pid: int) -> tuple[int, int]:
        process = self._processes[pid]
        return process.cpu_ticks, -process.start_ticks

    def _wraps(self, parent: ProcessInfo, child: ProcessInfo) -> bool:
        """Return whether a child's parent is a wrapper of the same rank."""
        if not parent.is_wrapper or parent.pid in self.excluded or child.pid in self._known:
            return False
        if parent.may_be_rank:
            return parent.pid in self._named and (
                parent.environment.get("SLURM_STEP_ID") == child.environment.get("SLURM_STEP_ID")
            )
        # A script that exports the variables itself, which /proc does not show. Schedulers and
        # interactive shells give what they start a process group of its own.
        is_by_hand = child.pid in self._named and self._named[child.pid].launcher == "outrider"
        return is_by_hand and parent.group == child.group != 0

    def _keep_main_step(self, ranks: list[RankProcess]) -> list[RankProcess]:
        """Drop the tasks that run beside the training in its allocation.

        Where torchrun or `outrider run` starts a job's ranks, no other process is one. Of several
        Slurm steps, the one with most tasks counts, then the busiest; the batch script comes last.
        """
        launched = {_key_of(p) for p in self._processes.values() if p.is_launcher}
        workers = [rank for rank in ranks if self._has(rank.pid, "TORCHELASTIC_RUN_ID")]
        launched.update(rank.job_key for rank in workers)
        tasks = []
        for rank in ranks:
            if rank.job_key not in launched:
                tasks.append(rank)
            elif not self._has(rank.pid, "TORCHELASTIC_RUN_ID"):
                self.excluded.add(rank.pid)
        main = {
            task.job_key: self._step(task) for task in sorted(tasks, key=self._main_step_priority)
        }
        return workers + [task for task in tasks if self._step(task) == main[task.job_key]]

    def _step(self, rank: RankProcess) -> str | None:
        return self._processes[rank.pid].environment.get("SLURM_STEP_ID")

    def _main_step_priority(self, rank: RankProcess) -> tuple[bool, int, tuple[int, int]]:
        tasks = number_of(self._processes[rank.pid].environment, "SLURM_STEP_NUM_TASKS") or 0
        return self._step(rank) is not None, tasks, self._work(rank.pid)

    def _one_for_each_rank(self, ranks: list[RankProcess]) -> list[RankProcess]:
        """Keep one process of each rank.

        A later one with another parent is a helper that has detached itself. Of those with the
        first one's parent, such as the containers of a pod, the busiest counts.
        """
        same: dict[tuple[str, int, int], list[RankProcess]] = defaultdict(list)
        for rank in sorted(ranks, key=lambda rank: self._processes[rank.root].start_ticks):
            same[rank.job_key, rank.attempt, rank.rank].append(rank)
        kept = []
        for candidates in same.values():
            parent = self._processes[candidates[0].root].parent
            siblings = [rank for rank in candidates if self._processes[rank.root].parent == parent]
            busiest = max(siblings, key=lambda process: self._work(process.pid))
            self.rivals.update(rank.pid for rank in siblings if rank is not busiest)
            self.excluded.update(
                {rank.pid for rank in candidates} - {rank.pid for rank in siblings}
            )
            kept.append(busiest)
        return kept


def parse_stat(text: str) -> tuple[str, str, int, int] | None:
    """Parse /proc/PID/stat: (command, state letter, parent, start in clock ticks since boot).

    The command may contain blanks and parentheses.
    """
    try:
        end = text.rindex(")")
        fields = text[end + 2 :].split(None, 20)
        return text[:end].partition("(")[2], fields[0], int(fields[1]), int(fields[19])
    except ValueError, IndexError:
        return None
