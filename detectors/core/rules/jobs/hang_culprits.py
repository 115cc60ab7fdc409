"""Identify the rank or machine that a hung job is waiting for.

The sources are consulted from strongest to weakest: process state, a circle of waiting ranks,
flight records, stacks, the phases that ranks report, NCCL RAS, GPU utilization, the CUDA events
that the GPUs have passed, and the ranks' steps.

A machine is blamed only on evidence against the machine. That the others wait for a rank is not
such evidence if its stack shows it computing, or if it is rank 0, which saves, evaluates and logs
for the whole job.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from detectors.core.cluster.job_state import JobState
from detectors.core.cluster.state import ClusterState
from detectors.core.rules.analysis.collective_waits import Head
from detectors.core.rules.analysis.device_positions import LastDevices
from detectors.core.rules.analysis.rank_positions import ENOUGH, RankPositions
from outrider.incidents import Evidence, confirmation
from outrider.parsers.dumps.stalls import OUTLIER_PART, WAITING, name_ranks
from outrider.signals import Subject

#: At most this part of a job's ranks waits for data while the others wait for them; where more do,
#: the job is loading.
LOADING_PART = 0.25
#: States of a rank's process in the kernel that explain why it does nothing, and their culprit.
STUCK_STATES = {
    "process_stopped": ("is stopped (SIGSTOP or a debugger)", "app"),
    "process_disk": ("is blocked in the kernel", "storage"),
}
#: Ranks finish a step, and report what they do next, within this time of each other.
SAME_STEP_SECONDS = 1.0

#: (nodes, since, now) -> the one GPU among them that idles while the others spin in a collective,
#: by readings since that time, and in words; or None.
IdleGpuFinder = Callable[[Collection[str], float, float], tuple[Subject, str] | None]


@dataclass(slots=True)
class Charge:
    """What a hung job is suspected of. `is_certain`: a second layer shows that it is stuck."""

    subject: Subject
    text: str
    pieces: list[Evidence] = field(default_factory=list)
    fault: str = "job.hang"
    culprit: str | None = None
    code: str = "still"
    ranks: Sequence[int] = ()
    is_certain: bool = False


@dataclass(frozen=True, slots=True)
class Culprits:
    """All that is known of one stalled job.

    Attributes:
        stuck: rank -> state of its process, a key of `STUCK_STATES`.
        idle_gpu: see `IdleGpuFinder`.
    """

    cluster: ClusterState
    state: JobState
    positions: RankPositions
    stuck: Mapping[int, str]
    idle_gpu: tuple[Subject, str] | None
    now: float

    def charge(self, phase: str, text: str, *, has_records: bool) -> Charge:
        """Return the charge that begins with `text`. `has_records`: no more are on their way."""
        state, positions = self.state, self.positions
        charge = Charge(Subject(job=state.key), text)
        head = positions.head(state.groups, state.size) if has_records else None
        stall, loading = positions.stall, self._loading_ranks()
        outliers = stall.awaited_ranks(state.size, set(filter(positions.has_pending, stall.ranks)))
        is_proven = bool(stall.stopped_ranks() or stall.circle(state.size))
        if len(outliers) == len(stall.stopped_ranks()) == state.size:
            outliers, is_proven = [], False  # it is suspended
        outliers = [] if positions.is_moving() and not is_proven else outliers
        if head is not None and (is_proven or (head.missing and outliers)):
            # A record may be lost, and a chain of records may end at a bystander.
            head = head if tuple(outliers) == head.ranks or head.desync else None
        named = tuple(outliers) if is_proven else head and head.ranks
        if len(self.stuck) == 1 and named in (None, tuple(self.stuck)):
            [(rank, process)] = self.stuck.items()
            self._name(charge, [rank], process, f"rank {rank} {STUCK_STATES[process][0]}")
            charge.culprit = STUCK_STATES[process][1]
        elif is_proven and not (head and head.desync):
            code = "process_stopped" if stall.stopped_ranks() else "circle"
            self._name(charge, outliers, code, f"the job waits for {name_ranks(outliers)}")
            charge.culprit = "app"
        elif head is not None:
            self._blame_head(charge, replace(head, ranks=tuple(outliers)) if is_proven else head)
        elif outliers:
            self._name(charge, outliers, "odd_stack", f"the others wait for {name_ranks(outliers)}")
            charge.culprit = self._host_culprit(outliers, None)
        elif loading:
            self._name(charge, loading, "in_data")
        else:
            self._blame_by_signs(charge, phase)
        in_data = {*loading, *positions.ranks_in("data")}
        if charge.ranks and in_data >= set(charge.ranks) and not charge.is_certain:
            self._blame_loader(charge)
        if locations := positions.stall.locations(charge.ranks):
            charge.text += "; stacks: " + "; ".join(location for _, location in locations)
        for rank, location in locations:
            self._add_piece(charge, "stacks", rank, location)
        return charge

    def _name(self, charge: Charge, ranks: Sequence[int], code: str, text: str = "") -> None:
        """Make ranks the subject: the one rank, or the first one with the node that they share."""
        charge.ranks, charge.code = ranks, code
        charge.text += f"; {text}" if text else ""
        if len(ranks) == 1:
            charge.subject = self.cluster.rank_subject(self.state, ranks[0])
        elif ranks:
            nodes = {self.state.slots[rank][0] for rank in ranks}
            charge.subject |= Subject(node=nodes.pop() if len(nodes) == 1 else None, rank=ranks[0])

    def _add_piece(self, charge: Charge, kind: str, rank: int | None, text: str) -> None:
        subject = Subject(job=self.state.key, rank=rank)
        charge.pieces.append(confirmation(self.now, kind, subject, text))

    def _blame_head(self, charge: Charge, head: Head) -> None:
        """Name the ranks that are missing by the records of the ranks' collectives."""
        state = self.state
        ranks = [rank for rank in head.ranks if 0 <= rank < state.size]
        self._add_piece(charge, "flight_record", ranks[0] if ranks else None, head.text)
        self._name(charge, ranks, "head_found", f"{len(head.waiting)} ranks wait: {head.text}")
        charge.is_certain = (head.stuck or head.desync) and self.positions.is_still(head)
        accusers = {state.slots[rank][0] for rank in head.waiting if 0 <= rank < state.size}
        if head.desync:
            charge.fault = "job.desync"
            charge.culprit = "app"
        elif len(accusers) == 1 and charge.subject.node not in accusers:
            charge.text += f"; only {min(accusers)} says so, so no node is taken out of service"
        elif charge.subject.node is None:
            return
        elif head.stuck:
            charge.culprit = "gpu" if len(ranks) == 1 else "node"
        else:
            charge.culprit = self._host_culprit(ranks, "node")

    def _host_culprit(self, ranks: Sequence[int], otherwise: str | None) -> str | None:
        """Return the culprit of hosts that others wait for; `otherwise` if no stack explains it."""
        activities = {self.positions.activity(rank) for rank in ranks} - {None, "silent", *WAITING}
        if activities:
            return "storage" if activities == {"storage"} else "app"
        return None if 0 in ranks else otherwise

    def _blame_by_signs(self, charge: Charge, phase: str) -> None:
        """Name the reason of a hang that neither records nor stacks explain."""
        state, positions = self.state, self.positions
        last = positions.last_process()
        if last is not None and last.rank is not None and not positions.is_waiting(last.rank):
            self._name(charge, [last.rank], "behind", f"rank {last.rank} is behind ({last.text})")
            self._add_piece(charge, "collective_timeout", last.rank, last.text)
        elif positions.is_moving():
            charge.text += "; its collectives continue, so it may be evaluating or saving"
        elif self.idle_gpu is not None:
            self._blame_gpu(charge, *self.idle_gpu)
        elif (devices := self._last_devices()) is not None:
            self._blame_devices(charge, devices)
        elif (late := _laggard(state)) is not None:
            text = f"rank {late} alone has not finished step {state.step}"
            self._name(charge, [late], "laggard", text)
        elif phase == "checkpoint":
            charge.culprit = "storage"
            charge.code = "in_save"
        elif phase == "data" and is_loading(state):
            charge.fault, charge.culprit, charge.code = "job.dataloader_stall", "data", "in_data"
        elif len(loading := positions.ranks_in("data")) > LOADING_PART * state.size:
            charge.fault, charge.culprit, charge.code = "job.dataloader_stall", "data", "in_data"
            charge.text += f"; {name_ranks(loading)} wait for data"
        elif outside := self._busy_outside_steps():
            text = f"{name_ranks(outside)} stayed between two steps while the others are in one"
            self._name(charge, outside, "laggard", text)
        elif positions.lacks_timing():
            charge.text += (
                "; all hosts have queued what their devices wait in: with "
                "TORCH_NCCL_ENABLE_TIMING=1 the records would show which device has not started it"
            )
        elif last is not None:
            charge.text += f"; {last.text}"

    def _blame_gpu(self, charge: Charge, gpu: Subject, text: str) -> None:
        """Name a GPU that idles while the others spin, as it also does beside a busy host."""
        charge.subject, charge.code = gpu, "odd_one"
        charge.text += f"; rank {gpu.rank} is {text}"
        charge.pieces.append(confirmation(self.now, "gpu_state", gpu, text))
        charge.culprit = self._host_culprit([] if gpu.rank is None else [gpu.rank], "gpu")

    def _last_devices(self) -> LastDevices | None:
        """Return the devices that are behind, if they are few or those of one node."""
        last = self.positions.devices.last(self.state.size)
        if last is None or len(last.ranks) <= OUTLIER_PART * self.state.size:
            return last
        nodes = {self.state.slots[rank][0] for rank in last.ranks}
        is_local = len(nodes) == 1 and len(self.state.node_ranks) > 1
        return last if is_local or len(last.ranks) == 1 else None

    def _blame_devices(self, charge: Charge, last: LastDevices) -> None:
        """Name the device that is behind, or the node of several that work together."""
        is_one = len(last.ranks) == 1
        text = f"the GPU{'' if is_one else 's'} of {name_ranks(last.ranks)} "
        text += f"{'is' if is_one else 'are'} behind the others"
        text += ", and stopped in work that is queued" if last.is_stuck else ""
        self._name(charge, last.ranks, "device_behind", text)
        self._add_piece(charge, "stacks", last.ranks[0], text)
        if not is_one:  # any of them may wait for another
            charge.subject = Subject(job=self.state.key, node=charge.subject.node)
        if last.is_stuck and charge.subject.node is not None:
            charge.culprit = "gpu" if is_one else "node"

    def _blame_loader(self, charge: Charge) -> None:
        charge.fault, charge.culprit = "job.dataloader_stall", "data"
        ranks = charge.ranks
        names = ", ".join(map(str, ranks[:4])) + (" .." if len(ranks) > 4 else "")
        self._add_piece(charge, "phase", None, f"in the data loader: rank {names}, and no other")
        charge.text += f"; rank {names} waits for data, the others wait for it"

    def _loading_ranks(self) -> list[int]:
        """Return the ranks that are in their data loaders while most have moved on.

        Empty if a good part of the job loads.
        """
        ranks = _in_data(self.state)
        if ranks:
            return ranks if len(ranks) <= LOADING_PART * self.state.size else []
        # A script loads its data between two steps, without any call that announces it.
        outside = self._busy_outside_steps()
        return [rank for rank in outside if self.positions.activity(rank) in (None, "data")]

    def _busy_outside_steps(self) -> list[int]:
        """Return the few ranks that are between two steps, and are not known to wait there.

        Rank 0 is left out: it reads the loss there, and so waits for its device.
        """
        outside = _between_steps(self.state)
        return [rank for rank in outside if rank and not self.positions.is_waiting(rank)]


def _between_steps(state: JobState) -> list[int]:
    """Return the few ranks that are between two steps while most wait for them inside one."""
    outside = sorted(rank for rank, step in state.stalled.items() if step is None)
    inside = len(state.stalled) - len(outside)
    few = len(outside) <= max(1, LOADING_PART * state.size)
    return outside if few and inside >= ENOUGH * state.size else []


def _laggard(state: JobState) -> int | None:
    """Return the one rank that has not reported the step that almost all others finished."""
    late = [rank for rank, step in enumerate(state.rank_step) if 0 <= step < state.step]
    finished = state.rank_step.count(state.step)
    alone = len(late) == 1 and state.size >= 3 and finished >= ENOUGH * state.size
    return late[0] if alone else None


def is_loading(state: JobState) -> bool:
    """Return whether the job as a whole waits for data.

    It reported so as one, or a good part of its ranks did.
    """
    return not state.rank_phase or len(_in_data(state)) > LOADING_PART * state.size


def _in_data(state: JobState) -> list[int]:
    """Return the ranks that have reported to wait for data since the job's last step."""
    since = state.step_t - SAME_STEP_SECONDS
    return sorted(
        rank
        for rank, phase in state.rank_phase.items()
        if phase == "data" and rank >= 0 and state.rank_phase_t[rank] >= since
    )
