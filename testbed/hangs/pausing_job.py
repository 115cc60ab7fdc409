"""A job with the SDK that pauses or hangs, before one witness in virtual time.

Its stacks pass through the agent's parser. What its processes use is modelled.
"""

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from detectors.core.witness.engine import Engine
from drills.harness.core_cluster import small_fleet
from outrider.config.policy import Policy
from outrider.incidents import CopyRequest, Decision, Verdict, Vote
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.signals import PendingCall, Signal

RANKS: Final = 4
ANSWER_SECONDS: Final = 2.0
_TORCH: Final = "/env/site-packages/torch"
#: What a rank uses, and its frames as `file:line:function`, the innermost first.
Sample = tuple[str, ...]
WAITING: Final = ("cpu", f"{_TORCH}/distributed/distributed_c10d.py:9:barrier", "train.py:70:main")
_LOADER: Final = (f"{_TORCH}/utils/data/dataloader.py:9:_next_data", "train.py:40:main")
_SAVE: Final = (f"{_TORCH}/serialization.py:9:_save", "io_.py:5:keep", "train.py:60:main")
_TEST: Final = ("train.py:21:test", "train.py:65:main")
_COMPILE: Final = (f"{_TORCH}/_inductor/compile_fx.py:9:compile_fx", "train.py:45:main")


@dataclass(frozen=True, slots=True)
class PauseKind:
    """`samples`: what a look at a busy rank may find; `seconds`: published lengths."""

    samples: tuple[Sample, ...]
    seconds: tuple[float, ...] = ()
    is_in_step: bool = False
    #: The operation that a busy rank has left unfinished; the others wait in an all-reduce.
    pending: PendingCall | None = None


PAUSES: Final = {
    # BigScience's BLOOM and 13B runs; epfLLM/Megatron-LLM issue 69; torchtitan issue 1301.
    "save": PauseKind(
        (*[("io", *_SAVE)] * 4, ("cpu", *_SAVE), ("blocked", *_SAVE)), (40, 58, 300, 360, 600, 900)
    ),
    # `eval_runtime` in logs of Hugging Face's Trainer in public repositories.
    "evaluation": PauseKind(
        (
            ("cpu", "model.py:8:forward", "model.py:30:forward", "model.py:50:forward"),
            ("cpu", "model.py:50:forward", *_TEST),
            ("cpu", "train.py:22:item", *_TEST),
            ("io", _LOADER[0], *_TEST),
            ("cpu", "train.py:9:score", *_TEST),
        ),
        (1.9, 2.9, 3.9, 14, 66, 80, 83),
    ),
    # LaCT issue 21; torchtune pull request 761; owl-wms issue 32.
    "recompilation": PauseKind((("cpu", *_COMPILE), ("io", *_COMPILE)), (30, 51, 300, 900), True),
    # DALI issue 2608; Samudra issue 634; pips issue 17.
    "storage": PauseKind(
        (("io", *_LOADER), ("blocked", *_LOADER), ("cpu", *_LOADER)), (8.6, 20, 22, 40, 47, 210)
    ),
    # The slowest step in the logs of MLPerf Training 5.0 is late by 30 s.
    "jitter": PauseKind((WAITING,), (1, 2, 8, 30), True),
    # The lengths below are chosen. `datasets` sleeps for 60 s after each HTTP 429.
    "rate limit": PauseKind((("idle", "hub.py:4:sleep", *_LOADER),), (60, 120, 300)),
    "fuse": PauseKind((("idle", "rows.py:8:open", *_LOADER),), (130, 300, 900)),
    "upload": PauseKind((("idle", "threading.py:3:wait", "train.py:80:main"),), (110, 680)),
    "rollout": PauseKind(
        (("idle", "queue.py:4:get", "train.py:42:main"),),
        (45, 290, 1100),
        True,
        PendingCall("gloo 0 0 0>1", 0, 2, "recv"),
    ),
}
LONG_STEP_SECONDS: Final = 100.0
_LONG_STEP: Final = PauseKind((("cpu", "model.py:8:forward", "train.py:45:main"),), is_in_step=True)
HANGS: Final = {
    "stopped": PauseKind((("stopped",),)),
    "deadlock": PauseKind((("idle", "train.py:44:acquire", "train.py:44:main"),), is_in_step=True),
    "loader": PauseKind((("idle", *_LOADER),)),
    "loop": PauseKind((("cpu", "train.py:3:search", "train.py:47:main"),), is_in_step=True),
    "sleep": PauseKind((("idle", "train.py:61:sleep", "train.py:61:main"),)),
    "debugger": PauseKind((("traced",),)),
    "mismatch": PauseKind((WAITING,), pending=PendingCall("gloo 0 0 0>1", 0, 2, "recv")),
}


class PausingJob:
    """Runs steps and pauses, and keeps the witness's votes against the job.

    Attributes:
        timeout_seconds: of its process group; `owner_seconds`: its owner's limit.
        resumes: as its launchers report it.
        has_sdk: its ranks report their phases.
    """

    def __init__(
        self, policy: Policy | None = None, step_seconds: float = 1.0, seed: int = 0
    ) -> None:
        self.now = 0.0
        self.step = 0
        self.attempt = 1
        self.timeout_seconds = 1800.0
        self.owner_seconds: int | None = None
        self.resumes: bool | None = None
        self.has_sdk = True
        self._paused_t = 0.0
        self.votes: list[Vote] = []
        self.verdicts: list[Verdict] = []
        self._policy = policy or Policy(mode="act")
        self.step_seconds = step_seconds
        self._chance = random.Random(seed)  # noqa: S311
        self._engine = Engine(small_fleet(), self._policy, "w1", ("w1",))
        self._asked_t: float | None = None
        self._answered_t = 0.0

    def restart_witness(self) -> None:
        """Replace the engine by one that has its memory."""
        memory = self._engine.memory()
        self._engine = Engine(small_fleet(), self._policy, "w1", ("w1",))
        self.send("job", self.attempt)
        self._engine.recall(memory, self.now)

    def train(self, steps: int) -> None:
        """Finish some steps."""
        for _ in range(steps):
            if self.step_seconds > LONG_STEP_SECONDS:  # its ranks are asked meanwhile
                assert self.pause(_LONG_STEP, self.step_seconds, (0,), tick=5.0) is None
            else:
                self.now += self.step_seconds
            self.step += 1
            self.send("step", self.step, step_s=self.step_seconds)
            self._note(self._engine.advance(self.now))

    def pause(
        self, kind: PauseKind, seconds: float, busy: Sequence[int] = (1,), tick: float = 1.0
    ) -> float | None:
        """Make no step, while all but the `busy` ranks wait. Return when it was restarted."""
        began = self._paused_t = self.now
        self.votes.clear()
        self._asked_t = None
        for rank in range(RANKS * self.has_sdk):
            step = self.step + 1 if kind.is_in_step else None
            self.send("phase", "train", rank, situation="stalled", open_step=step)
        while self.now < began + seconds:
            self.now += tick
            if self._asked_t is not None and self.now >= self._asked_t + ANSWER_SECONDS:
                self._answer(kind, busy, self._asked_t)
            self._note(self._engine.advance(self.now))
            if self.votes and self.votes[-1].response == "restart":
                self.attempt += 1
                self.send("job", self.attempt)
                return self.now - began
        return None

    def send(self, kind: str, value: Any, rank: int | None = None, **data: Any) -> None:
        """Send a signal of the job, or of one rank."""
        node = None if rank is None else f"n{rank + 1}"
        data["attempt"] = self.attempt
        signal = Signal(
            t=self.now, kind=kind, job="j1", node=node, rank=rank, value=value, data=data
        )
        self._note(self._engine.observe(signal, self.now))

    def _answer(self, kind: PauseKind, busy: Sequence[int], asked_t: float) -> None:
        self._asked_t = None
        for rank in range(RANKS):
            use, *frames = self._chance.choice(kind.samples) if rank in busy else WAITING
            lines = ['  File "{}", line {} in {}'.format(*frame.split(":")) for frame in frames]
            waits = self._waits(kind, frames, asked_t, is_busy=rank in busy)
            lines += [msgspec.json.encode(waits).decode()] if frames else []
            data = stacks_data({rank: lines})
            data |= {"uses": {use: [rank]}, "hang_s": self.owner_seconds, "resumes": self.resumes}
            self.send(
                "stacks", None, rank, observed_s=asked_t, uses_s=asked_t - self._answered_t, **data
            )
        self._answered_t = self.now

    def _waits(self, kind: PauseKind, frames: list[str], t: float, *, is_busy: bool) -> Any:
        """Return what a rank reads from PyTorch. One that is not busy has joined one more call."""
        number = self.step + (not is_busy)
        found = {"calls": self.step, "compiles": frames == list(_COMPILE)}
        found["in_step"] = kind.is_in_step
        call = kind.pending if is_busy else PendingCall("gloo 0 0", number, RANKS, "all_reduce")
        if call is None:
            return found
        times = {"still_s": t - self._paused_t, "timeout_s": self.timeout_seconds}
        calls = {"is_pending": True, "joined": {"gloo 0 0": number}, "pending": [call]}
        return found | times | calls

    def _note(self, decisions: list[Decision]) -> None:
        self.verdicts += [vote.verdict for vote in decisions if isinstance(vote, Vote)]
        for decision in decisions:
            if isinstance(decision, CopyRequest) and decision.stalled and self._asked_t is None:
                self._asked_t = self.now
            elif isinstance(decision, Vote) and decision.verdict is Verdict.FAULTY:
                self.votes += [decision] * (decision.details.attempt in (None, self.attempt))


def play_healthy_job(seed: int) -> Counter[tuple[str, str]]:
    """Return how many pauses, alerts and restarts a generated job has had of each kind.

    Saves and evaluations come at regular steps, and the others by chance. Each length is a
    published one, times a factor between 0.5 and 1.5.
    """
    chance = random.Random(f"pauses {seed}")  # noqa: S311
    job = PausingJob(step_seconds=chance.choice((0.3, 1.0, 3.0, 12.0, 1800.0)), seed=seed)
    job.timeout_seconds = max(job.timeout_seconds, 2 * job.step_seconds)
    busy = {name: chance.choice(((0,), (2,), range(RANKS))) for name in PAUSES}
    counts: Counter[tuple[str, str]] = Counter()
    for turn in range(12):
        job.train(1 if job.step_seconds > LONG_STEP_SECONDS else 10)
        irregular = chance.choice(list(PAUSES)[2:])
        name = ("save", "evaluation", irregular)[(seed + turn) % 3]
        seconds = chance.choice(PAUSES[name].seconds) * chance.uniform(0.5, 1.5)
        counts[name, "restarts"] += job.pause(PAUSES[name], seconds, busy[name]) is not None
        counts[name, "alerts"] += bool(job.votes)
        counts[name, "pauses"] += 1
    return counts
