"""Find rank processes without the SDK, and report their exits and their kernel state.

A rank is recognized by the environment that its launcher sets (Outrider's launcher, torchrun,
Slurm, Kubernetes), and distinguished from its helpers by `process_tree`. In a pod it belongs to the
pod's owner, which a witness looks up. A pidfd reports its exit
at once, whichever process its parent is. The agent reports the exits of ranks that use the SDK;
here only their state is read.
Faults: `job.rank_exit`, `job.oom`, `node.hung`. Cost: the environment of each new process, and one
line of /proc per rank every 2 s. Privileges: root, for other users' ranks.
Source: proc(5); pidfd_open(2); torchrun's manual; srun's manual (SLURM_JOB_NODELIST,
SLURM_TASKS_PER_NODE; block distribution, which is the default); the kubelet's folders
(pods/<uid>/etc-hosts).
"""

import os
import re
import select
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from itertools import chain, islice, zip_longest
from operator import attrgetter
from pathlib import Path
from typing import ClassVar

from collectors.runtime.files import read_text
from collectors.runtime.pidfd import open_pidfd, read_exit_code
from collectors.runtime.process_tree import (
    ProcessInfo,
    ProcessTree,
    RankProcess,
    identify_rank,
    parse_stat,
    with_pod_job,
)
from collectors.runtime.slurm_jobs import slurm_job_of
from collectors.runtime.tenants import POD_LOGS, pod_tenant, pod_uid
from collectors.runtime.types import (
    CallTracker,
    ChangeFilter,
    Collector,
    CollectorContext,
    FoundRank,
    MetricSample,
    NotSupported,
    Outcome,
    RankUpdate,
    Readings,
)
from outrider.base.errors import InputError
from outrider.base.hostlist import expand
from outrider.base.rank_environment import (
    HANG_TIMEOUT,
    OWNER_VARIABLES,
    RANK_VARIABLES,
    RUN_DIR,
    WORLD_MAX,
    hang_timeout,
    launch_of,
    owner_of,
    world_of,
)
from outrider.base.redaction import secret_values
from outrider.base.system.linux import pidfd_open
from outrider.model.job_keys import Tenant, is_unguessable, job_key, own_id
from outrider.signals import Signal

_OUTRIDER_RUN = re.compile(r"(?:^|[/\0])outrider(?:\.cli\.shell)?\0run\0")
_RAY_START = re.compile(r"(?:^|[/\0])ray\0start\0")
#: Variables that identify a rank and its job.
_VARIABLES = frozenset(
    {
        *(name for names in OWNER_VARIABLES.values() for name in names),
        "OUTRIDER_JOB",
        "OUTRIDER_LAUNCH",
        "OUTRIDER_LAUNCHER",
        "OUTRIDER_AGENT",
        "OUTRIDER_SNAPSHOTS",
        "OUTRIDER_ATTEMPT",
        "OUTRIDER_SLOT",
        HANG_TIMEOUT,
        "JAX_NUM_PROCESSES",
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "TORCHELASTIC_RUN_ID",
        "TORCHELASTIC_RESTART_COUNT",
        "TORCHELASTIC_MAX_RESTARTS",
        "GROUP_WORLD_SIZE",
        "MASTER_ADDR",
        "MASTER_PORT",
        "PET_NNODES",
        "PET_NPROC_PER_NODE",
        "SLURM_JOB_ID",
        "SLURMD_NODENAME",
        "SLURM_PROCID",
        "SLURM_LOCALID",
        "SLURM_NTASKS",
        "SLURM_RESTART_COUNT",
        "SLURM_JOB_NODELIST",
        "SLURM_TASKS_PER_NODE",
        "SLURM_STEP_ID",
        "SLURM_STEP_NUM_TASKS",
        "SLURM_DISTRIBUTION",
        "HOSTNAME",
        "KUBERNETES_SERVICE_HOST",
        "JOB_COMPLETION_INDEX",
        "JOB_NAME",
        "JOBSET_RESTART_ATTEMPT",
    }
)
_VARIABLE = re.compile(rf"\0({'|'.join(sorted(_VARIABLES))})=([^\0]{{0,4096}})")
#: The parent of all threads of the kernel; a node has ten of them for each core.
_KERNEL_PARENT = (2, "kthreadd")
#: Ranks followed on one node, zombies included.
RANKS_MAX = 128
#: Nodes of one job, and tasks of one node; larger lists are treated as invalid.
NODES_MAX = 20_000
TASKS_MAX = 256
#: Nodes of a Slurm job that list all its nodes; the others report only their own ranks.
LISTING_NODES = 16
_TASKS = re.compile(r"(\d{1,4})(?:\(x(\d{1,5})\))?")
_HOSTS_FILE = re.compile(r"/pods/([0-9a-f-]{36})/etc-hosts /etc/hosts ")
#: Time between reads of the known ranks' state, and between searches for new ranks.
STATE_SECONDS = 2.0
DISCOVERY_SECONDS = 10.0
#: How long a state must last to be reported: every process sleeps in the kernel now and then.
STATE_MIN_SECONDS = {"disk": 10.0, "stopped": 1.0, "zombie": 5.0}
_STATES = {"D": "disk", "T": "stopped", "t": "stopped", "Z": "zombie", "X": "gone"}
#: Reads of a process's environment, `DISCOVERY_SECONDS` apart, before it is ignored.
ENVIRONMENT_READS_MAX = 3
#: Trying up to so many new pids one by one costs less than listing /proc.
NEW_PIDS_MAX = 256
#: A wrapper that ends within this time after a program was ended by it, seconds.
WRAPPER_SECONDS = 1.0
#: How long the helpers that a rank has left behind are looked out for, seconds.
ORPHANS_SECONDS = 30.0
_USER = re.compile(r"^Uid:\s+(\d+)", re.MULTILINE)


@dataclass
class _Program:
    """What runs below a rank's wrapper.

    Attributes:
        descriptor: pidfd of the rank's program; None: it has ended.
        cpu_ticks: processor time that it has used; `cpu_ticks_max`: the most of any program so far.
        failure: exit code of the busiest program if it has failed, and when.
    """

    descriptor: int | None = None
    cpu_ticks: int = 0
    cpu_ticks_max: int = 0
    failure: tuple[int, float] | None = None


@dataclass(frozen=True)
class _Exit:
    """When a rank has ended, in seconds and in clock ticks since boot, and who had started it."""

    t: float
    ticks: int
    parent: int


def parse_environment(text: str) -> dict[str, str]:
    """Return the variables of /proc/PID/environ that identify a rank."""
    return dict(_VARIABLE.findall("\0" + text))


def _group_and_cpu_ticks(stat: str) -> tuple[int, int]:
    """Return process group and processor time of a line that `parse_stat` accepts."""
    fields = stat[stat.rindex(")") + 2 :].split(None, 20)
    return int(fields[2]), int(fields[11]) + int(fields[12])


def belongs_to_node(process: ProcessInfo, node: str, only_socket: str = "") -> bool:
    """Return whether a process belongs to this node.

    Matters where several nodes are emulated on one machine: the path of the agent's socket names
    the node. With `only_socket`, a process must have that very path.
    """
    socket = process.environment.get("OUTRIDER_AGENT", "")
    if only_socket:
        return socket == only_socket
    return not socket or Path(socket).parent.name == node


def within_quota(ranks: list[RankProcess]) -> list[RankProcess]:
    """Return the ranks in order. Of more than `RANKS_MAX`, each user gets an equal share."""
    order = attrgetter("job", "rank", "pid")
    by_user: dict[Tenant, list[RankProcess]] = {}
    for rank in sorted(ranks, key=order):
        by_user.setdefault(rank.pod_tenant or rank.user, []).append(rank)
    in_turns = filter(None, chain.from_iterable(zip_longest(*by_user.values())))
    return sorted(islice(in_turns, RANKS_MAX), key=order)


def expand_nodes(expression: str) -> list[str]:
    """Expand `gpu[0-3,07],login1` to node names; empty if it is invalid."""
    try:
        return expand(expression)
    except ValueError:
        return []


def expand_tasks(expression: str) -> list[int]:
    """Expand `8(x4),2` to the number of tasks on each node; empty if it is invalid."""
    tasks: list[int] = []
    for item in expression.split(","):
        match = _TASKS.fullmatch(item.strip())
        if match is None or len(tasks) > NODES_MAX:
            return []
        tasks += [int(match[1])] * int(match[2] or 1)
    return tasks


def slurm_slots(environment: Mapping[str, str]) -> list[tuple[str, int]]:
    """Return (node, local rank) of every rank of a Slurm job, in rank order."""
    return [(node, gpu) for node, count in slurm_nodes(environment) for gpu in range(count)]


def slurm_nodes(environment: Mapping[str, str]) -> list[tuple[str, int]]:
    """Return each node of a Slurm job with the number of its ranks, in rank order.

    Empty if the environment is incomplete, or if the ranks are not placed node by node: then each
    node reports its own. With torchrun, Slurm starts one task per node, and
    torchrun starts LOCAL_WORLD_SIZE ranks in it.
    """
    if environment.get("SLURM_DISTRIBUTION", "").startswith(("arbitrary", "plane")):
        return []
    nodes = expand_nodes(environment.get("SLURM_JOB_NODELIST", ""))
    if len(nodes) == 1 and environment.keys().isdisjoint(("RANK", "SLURM_NTASKS")):
        return [(nodes[0], 1)]  # without `--ntasks`, a script's SLURM_TASKS_PER_NODE counts CPUs
    local_world = environment.get("LOCAL_WORLD_SIZE", "")
    if "RANK" in environment and local_world.isdecimal() and len(local_world) < 10:
        tasks = [int(local_world)] * len(nodes)
    else:
        tasks = expand_tasks(environment.get("SLURM_TASKS_PER_NODE", ""))
    world = environment.get("WORLD_SIZE" if "RANK" in environment else "SLURM_NTASKS")
    # Check the sum before building the list: any process may claim to be one of five million.
    ranks = sum(tasks)
    if len(nodes) != len(tasks) or world != str(ranks):
        return []
    if ranks > WORLD_MAX or max(tasks, default=0) > TASKS_MAX:
        return []
    return list(zip(nodes, tasks, strict=True))


def _as_one_step(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make a node of Ray a rank: each may have its own Slurm step."""
    nodes = expand_nodes(environment.get("SLURM_JOB_NODELIST", ""))
    if (node := environment.get("SLURMD_NODENAME")) not in nodes:
        return {}
    return {
        "SLURM_PROCID": str(nodes.index(node)),
        "SLURM_NTASKS": str(len(nodes)),
        "SLURM_TASKS_PER_NODE": f"1(x{len(nodes)})",
        "SLURM_STEP_NUM_TASKS": str(len(nodes)),
    }


def _hang_seconds(environment: Mapping[str, str]) -> int | None:
    try:
        return hang_timeout(environment)
    except InputError:
        return 0  # a limit that cannot be read ends nothing


def _rank_placement(
    node: str, environment: Mapping[str, str], members: list[tuple[int, int]]
) -> dict[str, object]:
    """Return a node's report of a job's rank placement; empty: nothing. `members`: its own."""
    nodes = slurm_nodes(environment)
    ranks = [rank for rank, _ in members]
    if len(nodes) > LISTING_NODES:
        size = sum(count for _, count in nodes)
        if any(size * share // LISTING_NODES in ranks for share in range(LISTING_NODES)):
            return {"nodes": nodes}
        return {"world": size, "members": members, "listed": True}
    if nodes:
        return {"slots": slurm_slots(environment)}
    world = world_of(environment) or 0
    if len(ranks) < world:
        return {"world": world, "members": members}
    return {"slots": [(node, gpu) for _, gpu in members]} if ranks == list(range(world)) else {}


class Processes(Collector):
    """Collector `processes`."""

    name: ClassVar[str] = "processes"
    interval_seconds: ClassVar[float] = STATE_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._proc = Path(context.section.proc_root)
        self._epoll = select.epoll()
        self._known: dict[int, ProcessInfo] = {}
        #: What /proc listed last.
        self._names: set[str] = set()
        #: By the pid of their `root`, as the next three are.
        self._ranks: dict[int, RankProcess] = {}
        self._pidfds: dict[int, int] = {}
        self._programs: dict[int, _Program] = {}
        #: Ranks that use the SDK; the agent may report their end before this collector.
        self._sdk_pids: set[int] = set()
        #: A rank's pid and start -> the values of its secret variables.
        self._secrets: dict[tuple[int, int], tuple[str, ...]] = {}
        #: (job, attempt, rank) -> its recent exit.
        self._exits: dict[tuple[str, int, int], _Exit] = {}
        #: Ranks as they were before their user changed, as when an entry point gives up root.
        self._former: list[RankProcess] = []
        self._tree = ProcessTree(())
        self._ray_workers: dict[int, tuple[int, ...]] = {}
        self._update = RankUpdate()
        #: Pid -> (current state, since when), and the state that was reported last.
        self._states: dict[int, tuple[str, float]] = {}
        self._reported: dict[int, str] = {}
        self._changes = ChangeFilter()
        self._discovered_at = float("-inf")
        self._newest_pid = ""

    def supported(self) -> NotSupported | None:
        if (self._proc / "self").exists():
            return None
        return NotSupported(f"{self._proc} does not exist")

    def fileno(self) -> int | None:
        return self._epoll.fileno()

    def on_update(self, update: RankUpdate) -> None:
        if update.pods != self._update.pods:
            self._discovered_at = float("-inf")
        self._update = update
        self._note_sdk_ranks()

    def _note_sdk_ranks(self) -> None:
        """Note the ranks that use the SDK themselves, or in a process below them."""
        pids = {rank.pid for rank in self._update.ranks}
        numbers = {(job_key(rank.job, rank.launch), rank.rank) for rank in self._update.ranks}
        self._sdk_pids.update(
            root
            for root, rank in self._ranks.items()
            if (rank.job_key, rank.rank) in numbers or self._tree.is_related(root, pids)
        )

    def close(self) -> None:
        for root in list(self._ranks):
            self._unwatch(root)
        self._epoll.close()

    def read(self, now: float) -> Outcome:
        signals = self._exit_signals(now)
        self._exits = {
            key: ended for key, ended in self._exits.items() if now - ended.t < ORPHANS_SECONDS
        }
        if now - self._discovered_at >= DISCOVERY_SECONDS:
            self._discovered_at = now
            self._discover(all_again=True)
            signals += self._job_signals(now)
        elif self._may_have_new_ranks() and self._discover(all_again=False):
            signals += self._job_signals(now)
        signals += self._state_signals(now)
        counts = Counter(state for state, _ in self._states.values())
        samples = [
            MetricSample("outrider_rank_processes", float(counts.get(state, 0)), {"state": state})
            for state in ("running", "disk", "stopped", "zombie")
        ]
        pods = sorted({process.pod for process in self._known.values() if process.pod})
        ranks = list(self._found_ranks())
        users = sorted({process.user for process in self._launchers()})
        is_unknown = any(process.pod_tenant is None for process in self._known.values())
        gap = f"a pod has no folder in {POD_LOGS}, so namespaces are not kept apart" * is_unknown
        return Readings(
            signals=signals, samples=samples, ranks=ranks, pods=pods, launcher_users=users, gap=gap
        )

    def _launchers(self) -> Iterator[ProcessInfo]:
        node, only_socket = self.context.node, self.context.section.ranks_of_socket
        for process in self._known.values():
            if process.is_launcher and belongs_to_node(process, node, only_socket):
                yield process

    def _found_ranks(self) -> Iterator[FoundRank]:
        known, self._secrets = self._secrets, {}
        for root, rank in self._ranks.items():
            key = (rank.pid, rank.start_ticks)
            secrets = self._secrets[key] = known[key] if key in known else self._read_secrets(rank)
            job = job_key(rank.job, own_id(rank.launch, rank.job_user.key))
            program = 0 if root in self._sdk_pids else rank.pid
            process = self._known.get(rank.pid)
            environment = process.environment if process else {}
            world, limit = world_of(environment) or 0, _hang_seconds(environment)
            workers = self._ray_workers.get(root)
            yield FoundRank(job, rank.rank, program, secrets, rank.user, world, limit, workers)

    def _read_secrets(self, rank: RankProcess) -> tuple[str, ...]:
        self.track_call("environment of a process", process=rank.pid)
        entries = (read_text(f"{self._proc}/{rank.pid}/environ") or "").split("\0")
        return secret_values(dict(entry.partition("=")[::2] for entry in entries))

    def _may_have_new_ranks(self) -> bool:
        """Return whether a rank may have started since the last call."""
        before = self._newest_pid
        self._newest_pid = read_text(f"{self._proc}/sys/kernel/ns_last_pid") or ""
        # The number is of this process's namespace; another /proc may show other processes.
        if not (before and self._newest_pid) or str(self._proc) != "/proc":
            return True
        pids = range(int(before) + 1, int(self._newest_pid) + 1)
        if not 0 <= pids.stop - pids.start <= NEW_PIDS_MAX or any(map(self._may_be_rank, pids)):
            return True
        return any(map(self._has_other_program, self._programs))

    def _has_other_program(self, pid: int) -> bool:
        """Return whether a known process has called `exec`, as a wrapper does last."""
        known = self._known.get(pid)
        return known is not None and read_text(f"{self._proc}/{pid}/comm") != known.command

    def _may_be_rank(self, pid: int) -> bool:
        try:
            os.close(pidfd_open(pid))
        except OSError:
            return False  # a thread, or it has ended
        return bool(self._read_environment(pid))

    def _read_environment(self, pid: int) -> dict[str, str]:
        """Return the variables that identify a rank; none if the number of one is missing."""
        self.track_call("environment of a process", process=pid)
        text = read_text(f"{self._proc}/{pid}/environ") or ""
        return parse_environment(text) if any(name in text for name in RANK_VARIABLES) else {}

    def _discover(self, *, all_again: bool) -> bool:
        """Update the known processes, and the ranks among them.

        Args:
            all_again: read known processes, too. A rank that ends while it starts is only found
                because new ones are read at every call.

        Returns:
            Whether there are new ranks.
        """
        known = self._known
        is_new = all_again and bool(self._ranks)
        first = self._known.get(_KERNEL_PARENT[0])
        kernel = first.pid if first is not None and first.command == _KERNEL_PARENT[1] else None
        names = set(os.listdir(self._proc))
        for name in filter(str.isdecimal, self._names - names):
            known.pop(int(name), None)
        wanted = [*map(int, filter(str.isdecimal, names - self._names))]
        self._names = names
        if all_again:
            wanted += (
                pid
                for pid, process in known.items()
                if process.parent != kernel and self._may_differ(process)
            )
        else:
            wanted += filter(self._has_other_program, self._programs)
        for pid in wanted:
            if (process := self._read_process(pid)) is None:
                known.pop(pid, None)
                names.discard(str(pid))
            else:
                known[pid] = process
                is_new |= process.may_be_rank
        return is_new and self._select()

    def _select(self) -> bool:
        """Watch the ranks among the known processes; return whether one is new."""
        if self._epoll.poll(0):  # a process has just ended: its exit comes first, in the next call
            self._discovered_at = float("-inf")
            return False
        node, only_socket = self.context.node, self.context.section.ranks_of_socket
        self._exclude(pid for pid, process in self._known.items() if self._is_left_behind(process))
        processes = (
            with_pod_job(process, self._update.pods)
            if belongs_to_node(process, node, only_socket)
            else replace(process, environment={})
            for process in self._known.values()
        )
        before = dict(self._ranks)
        self._tree = tree = ProcessTree(
            processes, before, {rank.pid for rank in self._update.ranks}
        )
        self._exclude(tree.excluded)
        selected = {rank.root: rank for rank in within_quota(tree.ranks)}
        for root in before.keys() - selected.keys():
            # Such as torchrun's own process, now that it has workers. An exit is reported later.
            if not (self._is_ending(root) or tree.is_between_programs(before[root])):
                self._unwatch(root)
        for root, rank in selected.items():
            launcher = tree.launcher_of(root)
            self._watch(replace(rank, launcher_user=launcher.user if launcher else None))
        self._ray_workers = tree.ray_workers(self._ranks)
        self._note_sdk_ranks()
        return any(before.get(root) != rank for root, rank in self._ranks.items())

    def _is_ending(self, pid: int) -> bool:
        """Return whether a process has exited. Its pidfd shows that only after its last thread."""
        stat = parse_stat(read_text(f"{self._proc}/{pid}/stat") or "")
        return stat is None or stat[1] in "ZX"

    def _exclude(self, pids: Iterable[int]) -> None:
        for pid in list(pids):
            if not self._known[pid].is_excluded:
                self._known[pid] = replace(self._known[pid], is_excluded=True)

    def _is_left_behind(self, process: ProcessInfo) -> bool:
        """Return whether a process is older than the exit of its rank, and is not a new start."""
        rank = identify_rank(with_pod_job(process, self._update.pods)) if self._exits else None
        ended = self._exits.get((rank.job_key, rank.attempt, rank.rank)) if rank else None
        if ended is None or process.pid in self._ranks or process.start_ticks > ended.ticks:
            return False
        if process.pid in self._tree.rivals:
            return True
        parent = self._known.get(process.parent)
        is_wrapped = parent is not None and parent.is_wrapper and parent.parent == ended.parent
        return process.parent != ended.parent and not is_wrapped

    def _may_differ(self, process: ProcessInfo) -> bool:
        """Return whether to read a known process again. Its name costs less than its state."""
        return (
            process.reads < ENVIRONMENT_READS_MAX
            or bool(process.environment)
            or process.parent not in self._known
            or read_text(f"{self._proc}/{process.pid}/comm") != process.command
        )

    def _read_process(self, pid: int) -> ProcessInfo | None:
        """Return a process; a known one is recognized by its pid and start time."""
        line = read_text(f"{self._proc}/{pid}/stat") or ""
        if (stat := parse_stat(line)) is None:
            return None
        command, state, parent, start_ticks = stat
        if state in "ZX":
            # Without an environment it cannot become a rank again, even if it is never reaped.
            return ProcessInfo(pid, parent, start_ticks, command, {}, ENVIRONMENT_READS_MAX)
        before = self._known.get(pid)
        if before is not None and (before.start_ticks, before.command) != (start_ticks, command):
            before = None  # another process, or another program in it
        group, cpu_ticks = _group_and_cpu_ticks(line)
        # A process that was just forked still has its launcher's environment and often its name.
        # So the environment is read again, a few times.
        if before and before.reads >= ENVIRONMENT_READS_MAX:
            return replace(before, parent=parent, group=group, cpu_ticks=cpu_ticks)
        environment = self._read_environment(pid)
        if environment and not launch_of(environment) and (job := slurm_job_of(pid, self._proc)):
            environment["OUTRIDER_LAUNCH"] = job
        if before and not environment:
            environment = before.environment  # it is ending, or has overwritten its title
        arguments = read_text(f"{self._proc}/{pid}/cmdline") or ""
        if _RAY_START.search(arguments):
            environment = environment | _as_one_step(environment)
        is_launcher = bool(_OUTRIDER_RUN.search(arguments))
        user = self._user_of(pid) if environment or is_launcher else None
        tenant = "" if user is None else pod_tenant(pid, user, self._proc)
        return ProcessInfo(
            pid,
            parent,
            start_ticks,
            command,
            environment,
            reads=before.reads + 1 if before else 1,
            user=user or 0,
            pod_tenant=(before and before.pod_tenant) or tenant,
            executable=self._executable_of(pid),
            group=group,
            cpu_ticks=cpu_ticks,
            is_launcher=is_launcher,
            is_excluded=bool(before and before.is_excluded and before.environment == environment),
            pod="" if is_launcher else self._deciding_pod(pid, environment),
        )

    def _deciding_pod(self, pid: int, environment: Mapping[str, str]) -> str:
        """Return the uid of a process's pod, unless the SDK or a launcher may name its job.

        Their name for it is that of its snapshots, and must not depend on a witness's answer.
        """
        names_itself = not {"OUTRIDER_AGENT", "OUTRIDER_LAUNCHER", "SLURM_JOB_ID"}.isdisjoint(
            environment
        )
        if "KUBERNETES_SERVICE_HOST" not in environment or names_itself:
            return ""
        pod = self._pod_of(pid)
        is_own = pod == self._pod_of("self")
        return "" if is_own or os.path.exists(f"{self._proc}/{pid}/root{RUN_DIR}") else pod

    def _pod_of(self, pid: int | str) -> str:
        """Return the uid of a process's pod. Without `cgroupsPerQOS`, only its mounts show it."""
        if pod := pod_uid(read_text(f"{self._proc}/{pid}/cgroup") or ""):
            return pod
        try:  # one read would give only the first 4 KiB
            mounts = (self._proc / str(pid) / "mountinfo").read_text(errors="replace")
        except OSError:
            return ""
        found = _HOSTS_FILE.search(mounts)
        return found[1] if found else ""

    def _user_of(self, pid: int) -> int:
        """Return the real user, who has started the process: a setuid program is not root's."""
        found = _USER.search(read_text(f"{self._proc}/{pid}/status") or "")
        return int(found[1]) if found else 0  # it has ended, and will not be watched

    def _executable_of(self, pid: int) -> str:
        try:
            return os.path.basename(os.readlink(f"{self._proc}/{pid}/exe"))
        except OSError:
            return ""  # a thread of the kernel, or it has ended

    def _job_signals(self, now: float) -> list[Signal]:
        """Describe jobs from their ranks' environment.

        The agent reports jobs that use the SDK. The environment does not show whether a job is
        synchronous, so its steps do not prove that other nodes are alive.
        """
        sdk_jobs = {job_key(rank.job, rank.launch) for rank in self._update.ranks}
        sdk_pids = {rank.pid for rank in self._update.ranks}
        jobs: dict[str, list[RankProcess]] = {}
        for rank in self._ranks.values():
            uses_sdk = rank.job_key in sdk_jobs or self._tree.is_related(rank.pid, sdk_pids)
            if not uses_sdk and rank.pid in self._known and self._known[rank.pid].environment:
                jobs.setdefault(rank.job_key, []).append(rank)
        self._changes.retain(set(jobs))
        signals = []
        for job, ranks in sorted(jobs.items()):
            environment = with_pod_job(self._known[ranks[0].pid], self._update.pods).environment
            attempt = max(rank.attempt for rank in ranks)
            current = {rank.rank: rank.gpu or 0 for rank in ranks if rank.attempt == attempt}
            data: dict[str, object] = {
                "attempt": attempt,
                "synchronous": False,
                "told_by": ranks[0].launcher,
                **ranks[0].job_user.data(),
                "launch": ranks[0].launch,
            }
            if ranks[0].base is not None:
                data["base"] = ranks[0].base
            if environment.get("OUTRIDER_SNAPSHOTS") and not environment.get("OUTRIDER_AGENT"):
                data["lacks_agent"] = True
            if owner := owner_of(environment):
                data["owner"] = owner
            if any(self._tree.is_in_script(rank.pid) for rank in ranks):
                data["in_script"] = True
            placements = _rank_placement(self.context.node, environment, sorted(current.items()))
            if placements and self._changes.is_due(job, (attempt, placements, data["user"]), now):
                signals.append(
                    self.signal(now, "job", attempt, job=ranks[0].job, data=data | placements)
                )
        return signals

    def _watch(self, rank: RankProcess) -> None:
        """Begin to watch a rank, or note which program it runs now."""
        root = rank.root
        before = self._ranks.get(root)
        if before is None:
            descriptor = open_pidfd(root, self._known[root].start_ticks)
            if descriptor is None:
                return
            self._pidfds[root] = descriptor
            self._epoll.register(descriptor, select.EPOLLIN)
            cgroup = read_text(self._proc / str(root) / "cgroup") or ""
            oom_file = self._oom_file(cgroup)
            self._ranks[root] = replace(
                rank, pod=pod_uid(cgroup), oom_file=oom_file, oom_kills=_read_oom_kills(oom_file)
            )
        else:
            if before.job_user.key != rank.job_user.key and not is_unguessable(before.launch):
                self._former.append(before)
            self._ranks[root] = replace(
                rank, pod=before.pod, oom_file=before.oom_file, oom_kills=before.oom_kills
            )
        if not rank.wrapper:
            self._close_program(self._programs.pop(root, None))
            return
        program = self._programs.setdefault(root, _Program())
        if before is None or before.pid != rank.pid:
            self._close_program(program)
            program.descriptor = open_pidfd(rank.pid, rank.start_ticks)
            if program.descriptor is not None:
                self._epoll.register(program.descriptor, select.EPOLLIN)
        program.cpu_ticks = self._known[rank.pid].cpu_ticks
        program.cpu_ticks_max = max(program.cpu_ticks_max, program.cpu_ticks)

    def _close_program(self, program: _Program | None) -> None:
        if program is not None and program.descriptor is not None:
            self._epoll.unregister(program.descriptor)
            os.close(program.descriptor)
            program.descriptor = None

    def _unwatch(self, root: int) -> RankProcess:
        descriptor = self._pidfds.pop(root)
        self._epoll.unregister(descriptor)
        os.close(descriptor)
        self._close_program(self._programs.pop(root, None))
        self._sdk_pids.discard(root)
        return self._ranks.pop(root)

    def _exit_signals(self, now: float) -> list[Signal]:
        signals = [self._exit_signal(rank, 0, now) for rank in self._former]
        self._former.clear()
        ready = {descriptor for descriptor, _ in self._epoll.poll(0)}
        for root, program in self._programs.items():
            if program.descriptor is not None and program.descriptor in ready:
                rank = self._ranks[root]
                code = read_exit_code(program.descriptor, rank.pid, rank.start_ticks)
                self._close_program(program)
                if code and program.cpu_ticks == program.cpu_ticks_max:
                    program.failure = (code, now)
        for root, descriptor in list(self._pidfds.items()):
            if descriptor not in ready:
                continue
            process = self._known.get(root)
            code = read_exit_code(descriptor, root, process.start_ticks if process else 0)
            # A shell hides the failure in `python train.py | tee log`.
            failure = self._programs.get(root, _Program()).failure
            if failure is not None and now - failure[1] <= WRAPPER_SECONDS:
                code = failure[0]
            uses_sdk = root in self._sdk_pids
            rank = self._unwatch(root)
            if process is not None:  # until it is reaped, it could be selected as a rank again
                self._known[root] = replace(process, environment={}, reads=ENVIRONMENT_READS_MAX)
            ticks = int(time.clock_gettime(time.CLOCK_BOOTTIME) * os.sysconf("SC_CLK_TCK"))
            ended = _Exit(now, ticks, process.parent if process else 0)
            self._exits[rank.job_key, rank.attempt, rank.rank] = ended
            if not uses_sdk:  # else the agent reports its exit
                signals.append(self._exit_signal(rank, code, now))
            # The job's next ranks are news, even if they look the same and follow at once.
            self._changes.retain({other.job_key for other in self._ranks.values()})
        return signals

    def _exit_signal(self, rank: RankProcess, code: int | None, now: float) -> Signal:
        data: dict[str, object] = {
            "seen_by": "kernel",
            "told_by": rank.launcher,
            **rank.job_user.data(),
            "launch": rank.launch,
        }
        if rank.base is None:
            data["attempt"] = rank.attempt
        if rank.pod:
            data["pod"] = rank.pod
        if code in (-9, 137) and _read_oom_kills(rank.oom_file) > rank.oom_kills:
            data["reason"] = "oom"
        return self.signal(
            now,
            "process_exit",
            code,
            job=rank.job,
            rank=rank.rank,
            gpu=rank.gpu,
            process=rank.pid,
            data=data,
        )

    def _state_signals(self, now: float) -> list[Signal]:
        """Report ranks that are stopped, blocked in the kernel or zombies, and recoveries."""
        signals = []
        subjects = {
            rank.pid: (rank.job, rank.rank, {"launch": own_id(rank.launch, rank.job_user.key)})
            for root, rank in self._ranks.items()
            if root not in self._sdk_pids
        }
        subjects |= {
            rank.pid: (rank.job, rank.rank, {"launch": rank.launch}) for rank in self._update.ranks
        }
        self._states = {pid: state for pid, state in self._states.items() if pid in subjects}
        self._reported = {pid: report for pid, report in self._reported.items() if pid in subjects}
        for pid, (job, rank, owner) in subjects.items():
            stat = parse_stat(read_text(f"{self._proc}/{pid}/stat") or "")
            if stat is None:
                self._states.pop(pid, None)
                continue
            state = _STATES.get(stat[1], "running")
            before, since = self._states.get(pid, (state, now))
            since = since if state == before else now
            self._states[pid] = (state, since)
            lasts = now - since >= STATE_MIN_SECONDS.get(state, 0.0)
            if state != self._reported.get(pid, "running") and lasts:
                self._reported[pid] = state
                data = {"event": f"process_{state}", "seconds": round(now - since, 1), **owner}
                signals.append(
                    self.signal(now, "kernel", job=job, rank=rank, process=pid, data=data)
                )
        return signals

    def _oom_file(self, cgroup: str) -> str:
        group = cgroup.partition("0::")[2].splitlines()
        if not group:
            return ""
        return f"{self.context.section.sysfs_root}/fs/cgroup{group[0]}/memory.events"


def _read_oom_kills(path: str) -> int:
    for line in (read_text(path) or "").splitlines() if path else ():
        name, _, number = line.partition(" ")
        if name == "oom_kill" and number.isdecimal():
            return int(number)
    return 0
