"""A model of a data-parallel training with the SDK: one rank on each node, each a whole replica."""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from drills.chaos.models.machines import Flaw, Machine, ProcessModel, TaskEnvironment
from drills.chaos.story import USER_IDS, JobSpec, Violation, gpu_uuid
from outrider.protocol.wire import Order
from outrider.signals import Signal

NO_STEP_LOST: Final = "no step lost"
HEALTHY_UNTOUCHED: Final = "nothing healthy touched"
ONE_COPY: Final = "one copy runs"
START_SECONDS: Final = 3.0
STEP_SECONDS: Final = 3.0
WRITE_SECONDS: Final = 1.0
STALL_SECONDS: Final = 3 * STEP_SECONDS
#: How long ranks wait for each other at the start, and how long one lives on a crashing node.
RENDEZVOUS_SECONDS: Final = 60.0
CRASH_SECONDS: Final = 15.0
#: How long an attempt is remembered after its last rank has ended, seconds.
KEPT_SECONDS: Final = 600.0
#: Steps between two periodic snapshots.
SNAPSHOT_STEPS: Final = 20
#: Exit status of a rank whose node is drained, and of one that has saved after SIGTERM.
STOPPED: Final = 75
TERMINATED: Final = -15


@dataclass(slots=True)
class StorageModel:
    """The shared file system."""

    hangs: bool = False


@dataclass(frozen=True, slots=True)
class AttemptKey:
    """Ranks with the same key form one process group."""

    launch: str
    attempt: int
    fence: int
    allocation: str


@dataclass(slots=True)
class AttemptModel:
    """A process group.

    Attributes:
        step: its last finished one; None: it has not resumed yet.
        may_be_ended: a fault or a person has given a reason to end it.
    """

    began_t: float
    ranks: dict[int, RankModel] = field(default_factory=dict)
    step: int | None = None
    step_t: float = 0.0
    is_hung: bool = False
    has_lost_rank: bool = False
    may_be_ended: bool = False
    alive_t: float = math.inf


class TrainingModel:
    """One run, over all of its submissions and attempts.

    Args:
        site_saves: the site has the copies in its agents' memory written.

    Attributes:
        saved: the newest step on storage.
        step_t: when it last finished a step; `steady_t`: since when its present attempt steps.
        discarded: the newest step that a healthy rank held when it was killed without a copy.
        has_met_flaw: a rank of it has run on a node that has had one.
        has_met_hung_storage: one has run while storage hung, which may explain its exit.
        allowed_ends: of attempts to come: a person has asked for a restart, or a scheduler will
            notice a lost node.
        launches: the ids of its submissions.
    """

    def __init__(
        self,
        spec: JobSpec,
        machines: dict[str, Machine],
        storage: StorageModel,
        note: Callable[[str], None],
        *,
        survivors_exit: bool,
        site_saves: bool,
    ) -> None:
        self._site_saves = site_saves
        self.spec = spec
        self.label = spec.label
        self.allowed_ends = 0
        self.launches: set[str] = set()
        self.storage = storage
        self.note = note
        self.saved = 0
        self.discarded = 0
        self.has_met_flaw = False
        self.has_met_hung_storage = False
        self.step_t = self.steady_t = float("-inf")
        self.attempts: dict[AttemptKey, AttemptModel] = {}
        self.attempt_count = 0
        self.violations: list[Violation] = []
        self.on_start: Callable[[RankModel], None] = lambda rank: None
        self._machines = machines
        self._survivors_exit = survivors_exit
        #: Where its ranks have trained last, as far as the shared folder has that.
        self._homes: list[Machine] = []

    def start_plain(self, machine: Machine, environment: TaskEnvironment) -> RankModel:
        """Start a rank without a launcher; a `Program`."""
        key = AttemptKey(
            environment.launch, environment.start, environment.fence, environment.allocation
        )
        rank = RankModel(self, machine, key, environment.index)
        rank.report_membership("processes")  # the agent finds it before it attaches
        return rank

    def join(self, rank: RankModel) -> AttemptModel:
        """Return the process group of a rank that starts."""
        if rank.key not in self.attempts:
            self.attempts[rank.key] = AttemptModel(time.monotonic())
            self.attempt_count += 1
        attempt = self.attempts[rank.key]
        attempt.ranks[rank.index] = rank
        self.note(f"{self.label}: rank {rank.index} of attempt {rank.key.attempt} on {rank.node}")
        self.launches.add(rank.key.launch)
        self.on_start(rank)
        return attempt

    def ownership(self, launch: str) -> dict[str, object]:
        """Return whose job a submission is, as agents report it. All pods run as one user."""
        if launch.isdecimal():
            return {"owner": {"user": self.spec.user}, "user": USER_IDS[self.spec.user]}
        return {"owner": {"namespace": self.spec.user}, "user": USER_IDS["default"]}

    def live_ranks(self) -> list[RankModel]:
        """Return its ranks that exist."""
        groups = self.attempts.values()
        return [rank for group in groups for rank in group.ranks.values() if rank.is_alive]

    def allow_end(self) -> None:
        """Note that there is a reason to end the attempts that exist."""
        for attempt in self.attempts.values():
            attempt.may_be_ended = True

    def check_end(self, attempt: AttemptModel) -> None:
        """Check that an attempt whose rank is being ended has had a reason."""
        ranks = attempt.ranks.values()
        has_reason = attempt.may_be_ended or attempt.is_hung or len(ranks) < self.spec.nodes
        attempt.may_be_ended = True
        if has_reason or any(
            rank.is_lost if self.spec.gpu else rank.machine.was_flawed for rank in ranks
        ):
            return
        if self.allowed_ends:
            self.allowed_ends -= 1
        else:
            self.violations.append(Violation(HEALTHY_UNTOUCHED, f"{self.label} is ended"))

    def has_failed(self, launch: str) -> bool:
        """Return whether a fault has stopped the newest attempt of a submission."""
        attempts = [attempt for key, attempt in self.attempts.items() if key.launch == launch]
        return any(
            last.has_lost_rank or last.is_hung or any(rank.is_lost for rank in last.ranks.values())
            for last in attempts[-1:]
        )

    def is_hung(self) -> bool:
        """Return whether ranks of it live in a process group that hangs."""
        hung = (attempt for attempt in self.attempts.values() if attempt.is_hung)
        return any(rank.is_alive for attempt in hung for rank in attempt.ranks.values())

    def trained_seconds(self, now: float) -> float:
        """Return for how long it has made steps without a break; 0: it makes none."""
        return self.step_t - self.steady_t if now - self.step_t <= STEP_SECONDS + 1 else 0.0

    def advance(self, now: float) -> None:
        """Let its ranks work."""
        copies = {rank.key for rank in self.live_ranks() if rank.is_working and rank.has_trained}
        if len(copies) > 1 and not self.spec.has_sdk:
            self.violations.append(Violation(ONE_COPY, f"{self.label} runs twice, without a fence"))
        for key, attempt in list(self.attempts.items()):
            ranks = list(attempt.ranks.values())
            for rank in ranks:
                self.has_met_hung_storage |= rank.is_alive and self.storage.hangs
                rank.advance(now)
                self.has_met_flaw |= rank.machine.was_flawed
            running = [rank for rank in ranks if rank.is_working]
            if len(running) == self.spec.nodes:
                self._work(attempt, now)
            elif attempt.step is None:
                for rank in running if now > attempt.began_t + RENDEZVOUS_SECONDS else ():
                    rank.exit(1, "DistStoreError: Timed out waiting for clients")
            elif self._survivors_exit and any(rank.code is not None for rank in ranks):
                for rank in running:
                    rank.lose_peer()
            if any(rank.is_alive for rank in ranks):
                attempt.alive_t = now
            elif now > attempt.alive_t + KEPT_SECONDS:
                del self.attempts[key]

    def _work(self, attempt: AttemptModel, now: float) -> None:
        ranks = attempt.ranks.values()
        if attempt.step is None:
            if (
                now >= max(rank.began_t for rank in ranks) + START_SECONDS
                and not self.storage.hangs
            ):
                self._resume(attempt, now)
        elif not attempt.is_hung and now >= attempt.step_t + STEP_SECONDS:
            if now - self.step_t > STEP_SECONDS + 1:
                self.steady_t = now
            attempt.step += 1
            attempt.step_t = self.step_t = now
            for rank in ranks:
                rank.report("step", attempt.step, step_s=STEP_SECONDS)
            if not self.storage.hangs:
                self._homes = [rank.machine for rank in ranks]
            if attempt.step % SNAPSHOT_STEPS == 0 and not self.storage.hangs:
                self.saved = attempt.step
                attempt.ranks[0].report("snapshot", self.saved, state="committed", cause="periodic")

    def _resume(self, attempt: AttemptModel, now: float) -> None:
        """Resume from storage, or from a copy on a node of this attempt or of the one before."""
        holders = [rank.machine for rank in attempt.ranks.values()]
        holders += self._homes if attempt.ranks[0].key.attempt > 1 else ()
        step = max(self.saved, *(machine.copies.get(self.label, 0) for machine in holders))
        copies = [machine.copies.pop(self.label, 0) for machine in self._machines.values()]
        held = max(self.discarded, *copies) if self._site_saves else self.discarded
        self.note(f"{self.label}: resumes after step {step}")
        if step < held:
            text = f"{self.label} resumes after step {step}, though a process held step {held}"
            self.violations.append(Violation(NO_STEP_LOST, text))
        for rank in attempt.ranks.values() if self.spec.has_sdk else ():
            rank.machine.copies[self.label] = step  # until the next one replaces it
        self.discarded = 0
        attempt.step = step
        attempt.step_t = now


class RankModel(ProcessModel):
    """A rank. `on_exit`: its launcher, which then reports the exit."""

    def __init__(
        self,
        training: TrainingModel,
        machine: Machine,
        key: AttemptKey,
        index: int,
        on_exit: Callable[[RankModel], None] | None = None,
    ) -> None:
        super().__init__(machine)
        self.key = key
        self.index = index
        self.node = machine.name
        self.began_t = time.monotonic()
        self.error = ""
        self._training = training
        self._on_exit = on_exit
        self._attempt = training.join(self)
        #: The snapshot that is being written: its step, when it can be done, and the order's fence.
        self._write: tuple[int, float, int | None] | None = None
        self._exit_code: int | None = None  # of its exit after that snapshot
        self._is_announced = False
        self._order_copied_step: int | None = None

    @property
    def is_working(self) -> bool:
        """Whether it takes part in collectives."""
        return self.is_alive and not self.is_frozen and self._exit_code is None

    @property
    def is_writing(self) -> bool:
        """Whether a snapshot of its state is being written."""
        return self._write is not None and not self.is_lost

    @property
    def has_trained(self) -> bool:
        """Whether it has finished a step."""
        return self._attempt.step is not None and self._training.step_t > self.began_t

    def report(self, kind: str, value: int | str | None, **data: object) -> None:
        """Send a signal about itself. Without the SDK, only its exit is seen."""
        if not self._training.spec.has_sdk and kind != "process_exit":
            return
        data |= {"attempt": self.key.attempt, "launch": self.key.launch, "slot": self.index}
        job = self._training.spec.name
        self.machine.report(
            Signal(t=0.0, kind=kind, job=job, rank=self.index, value=value, data=data)
        )

    def advance(self, now: float) -> None:
        """Finish a snapshot, or fail because of its node."""
        if self.is_lost or self.is_frozen:
            return
        if self._write is not None and now >= self._write[1] and not self._training.storage.hangs:
            step, _, fence = self._write
            self._write = None
            self._training.saved = max(self._training.saved, step)
            self.report("snapshot", step, state="committed", cause="emergency", fence=fence)
        if self.code is not None:
            return
        flaw = None if self._training.spec.gpu else self.machine.flaw
        if self._exit_code is not None:  # it writes from a copy, without its GPU
            if self._write is None:
                self.exit(self._exit_code)
        elif flaw is Flaw.FAILS_STARTS and now >= self.began_t + 1:
            self.exit(1, "ImportError: libcudnn.so.9: cannot open shared object file")
        elif flaw is Flaw.GPU_LOST and now >= self.began_t + 1:
            self._raise("RuntimeError: CUDA error: unspecified launch failure")
        elif self._training.spec.has_bug and now >= self.began_t + 2:
            self.exit(1, "KeyError: 'input_ids'")
        elif flaw is Flaw.CRASHES_RANKS and now >= self.began_t + CRASH_SECONDS:
            self.exit(-11)
        elif self._training.spec.has_sdk and not self._is_announced and now >= self.began_t + 1:
            self._announce()

    def _raise(self, error: str) -> None:
        """End by an exception of its own. It first saves a copy of a stall or of an order."""
        step = self._attempt.step
        is_late = time.monotonic() >= self._attempt.step_t + STALL_SECONDS
        if step is None or not (is_late or self._write or step == self._order_copied_step):
            self.exit(1, error)
            return
        self.error = error
        self.machine.rank_failures += 1
        self._attempt.has_lost_rank = True
        self._save_and_exit(1)

    def _announce(self) -> None:
        """Attach to the agent."""
        self._is_announced = True
        self.report_again()
        self.report("phase", "init", progress=0)
        stop = self.machine.stop_order
        if stop is not None and 0 < self.key.fence < stop.fence:
            self.exit(STOPPED)

    def report_again(self) -> None:
        if self.is_alive and self._is_announced:
            self.report_membership("agent")
        elif self.is_alive and not self._training.spec.has_sdk:
            self.report_membership("processes")

    def report_membership(self, source: str) -> None:
        """Report that this node has a rank of the job."""
        data = {
            "attempt": self.key.attempt,
            "launch": self.key.launch,
            "world": self._training.spec.nodes,
            "members": [[self.index, 0]],
            "synchronous": False,
            "told_by": "rank",
            **self._training.ownership(self.key.launch),
        }
        job = self._training.spec.name
        attempt = self.key.attempt
        self.machine.report(
            Signal(t=0.0, kind="job", job=job, value=attempt, source=source, data=data)
        )
        if self.machine.gpus > 1:
            uuids = [[self.index, gpu_uuid(self.node, self._training.spec.gpu)]]
            data = {"attempt": attempt, "launch": self.key.launch, "uuids": uuids}
            self.machine.report(Signal(t=0.0, kind="rank_gpus", job=job, source=source, data=data))

    def hang(self) -> None:
        """Block its process group for good."""
        self._attempt.is_hung = True

    def lose_peer(self) -> None:
        """Fail in a collective, save, and exit."""
        self.report("collective_error", None, code="Connection closed by peer")
        self.error = "RuntimeError: Connection closed by peer"
        self._save_and_exit(1)

    def terminate(self) -> None:
        if self.is_alive:
            self._training.check_end(self._attempt)
            self._save_and_exit(TERMINATED)

    def kill(self) -> None:
        if self.is_alive:
            self._training.check_end(self._attempt)
        step = self._step_held()
        if step is not None and self.machine.copies.get(self._training.label, 0) < step:
            self._training.discarded = max(self._training.discarded, step)
        self.exit(-9)

    def obey(self, order: Order) -> None:
        is_addressed = (
            order.job in (None, self._training.spec.name)
            and order.launch in (None, self.key.launch)
            and order.attempt in (None, self.key.attempt)
        )
        if not is_addressed or self.is_lost or not self._training.spec.has_sdk:
            return
        if order.order == "stop" and self.is_alive:
            self._training.check_end(self._attempt)
            self._save_and_exit(STOPPED)
        elif order.order == "copy" and not order.stalled and not self.is_frozen:
            self._order_copied_step = self._attempt.step
            self._copy()
        elif order.order == "publish" and self.is_alive and not self.is_frozen:
            self._save(order.fence)

    def exit(self, code: int, error: str = "", reason: str | None = None) -> None:
        """End. No agent writes the copy of a replica: it only stays for the next attempt."""
        if not self.is_alive:
            return
        self.code = code
        self._attempt.may_be_ended = True
        if self._exit_code is None and code != 0:
            self.machine.rank_failures += 1
            self._attempt.has_lost_rank = True
        self.error = error or self.error
        self._write = None
        self._training.note(f"{self._training.label}: rank {self.index} ends with {code}")
        if self._on_exit is not None:
            self._on_exit(self)
        else:
            is_asked = self._exit_code == TERMINATED
            self.report("process_exit", code, asked_to_stop=is_asked, reason=reason)

    def _step_held(self) -> int | None:
        is_readable = self.is_alive and self.machine.flaw not in (Flaw.GPU_LOST, Flaw.GPU_HANGS)
        return self._attempt.step if is_readable and self._training.spec.has_sdk else None

    def _copy(self) -> None:
        if (step := self._step_held()) is not None:
            self.machine.copies[self._training.label] = step

    def _save(self, fence: int | None) -> None:
        """Write its newest copy."""
        self._copy()
        step = self.machine.copies.get(self._training.label)
        if step is not None and step == self._attempt.step:
            due_t = self._write[1] if self._write else time.monotonic() + WRITE_SECONDS
            self._write = (step, due_t, fence or (self._write[2] if self._write else None))

    def _save_and_exit(self, code: int) -> None:
        if self._exit_code is None:
            self._exit_code = code
            self._save(None)
