"""Wait at a restart for the agents that hold a job's newest copies, and explain those it lacks.

The ranks wait only while that can save steps, and only for an agent that exists. All of them wait
in one loop of short collectives, so none runs into the time-out of its process group.
"""

import hashlib
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple, Protocol

from outrider.protocol.area import SharedFile
from outrider.sdk.log import info
from outrider.sdk.restore.collectives import all_reduce_max
from outrider.sdk.settings import RankIdentity

#: Why an agent has not answered. `late`: it has taken the connection, so its process exists.
#: `down`: it has not.
Silence = Literal["late", "down"]

#: Time for an agent to be started again by systemd or a DaemonSet.
AGENT_RESTART_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.2
#: Interval at which a waiting rank reports progress, so that the site does not see a hang.
_PROGRESS_SECONDS: Final = 10.0
_NO_STEP: Final = 1 << 62

#: Why copies were not used, from the least to the most telling. `{}`: a rank.
_REASONS: Final = {
    "partner": "the node with the copies of rank {} is lost, or did not answer",
    "expired": "the agent of rank {} had freed its copies, because the job was down for too long",
    "evicted": "the agent of rank {} had freed its copies for another job",
    "agent": "the agent of rank {} did not answer",
    "discarded": "the site had the copies discarded, because they may be corrupted",
}


class AgentStatus(NamedTuple):
    """What a rank's own agent has for its restore.

    Attributes:
        node: its name, as far as it is known.
        previous: the copy area of this slot's last attempt; empty: none, or no answer yet.
        gone: why it has freed that attempt's copies (`area.WhyGone`); empty: it has not.
        may_serve: it has not said that it keeps no copies of this job for other nodes to fetch, as
            it does after a reboot.
    """

    node: str = ""
    previous: SharedFile = ""
    gone: str = ""
    may_serve: bool = True
    silence: Silence | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnNode:
    """What a restarting rank can learn on its node.

    Attributes:
        agent: returns the agent's status now.
        last_step: that this slot had finished here; None: it is not known.
        report_progress: tells the site that the rank's start does not hang.
    """

    agent: Callable[[], AgentStatus] = AgentStatus
    last_step: int | None = None
    report_progress: Callable[[], None] = lambda: None


#: For a rank without an agent, that knows nothing of its last attempt.
NO_NODE: Final = OwnNode()


class SilentHolder(NamedTuple):
    """A node that may have copies of a slot, and has not answered. `is_own`: the rank's own."""

    node: str
    silence: Silence
    is_own: bool = False


class LateSources(Protocol):
    """The copies of one slot, some of whose holders may be silent."""

    def silent(self) -> Collection[SilentHolder]: ...

    def ask_former_node(self, steps: range) -> bool:
        """Ask the node that the slot has left for these steps, once; return whether it had one."""
        ...

    def ask_again(self, steps: range) -> bool:
        """Ask the silent holders for these steps; return whether one has answered."""
        ...


def patience_seconds(silence: Silence, *, is_in_job: bool, wait_seconds: float) -> float:
    """Return how long a job waits for a silent agent.

    Args:
        is_in_job: ranks of this attempt run on its node, and it may still have the copies. A node
            that the job has left may be lost or frozen.
        wait_seconds: how long the job may wait.
    """
    if is_in_job and silence == "late":
        return wait_seconds
    return min(wait_seconds, AGENT_RESTART_SECONDS) if is_in_job or silence == "late" else 0.0


def can_gain_steps(best: int, lowest: int | None, highest: int | None) -> bool:
    """Return whether copies that are still missing could give a later step than `best`.

    Args:
        lowest, highest: of the last steps that the ranks are known to have finished. The ranks of
            one attempt end at most a step apart, so a far lower one is of an earlier attempt.
    """
    if lowest is None or highest is None:
        return True
    return best < max(lowest, highest - 1)


class LateCopies:
    """One rank's part in waiting for silent holders. All methods are collective."""

    def __init__(self, identity: RankIdentity, node: OwnNode) -> None:
        self._identity = identity
        self._node = node
        self._began: float | None = None
        self._progress_t = 0.0
        self._is_in_job: dict[str, bool] = {}

    def wait(self, sources: LateSources, best: int, limit: int) -> bool:
        """Wait until a further holder answers; return False if none is worth waiting for.

        The nodes that the job has left are asked only here, because a lost one takes seconds.

        Args:
            best: the newest step that all ranks can restore without it; -1: none.
            limit: the last step that is of use.
        """
        if best >= limit:
            return False
        lowest, highest, is_discarded = self._last_attempt()
        if not can_gain_steps(best, lowest, highest):
            return False
        steps = range(best + 1, limit + 1)
        self._is_in_job = {"": False}  # the first format of `holders` has no names
        # The node that has corrupted the state may have missed the order to discard its copies.
        has_answered = not is_discarded and sources.ask_former_node(steps)
        while True:
            awaited = self._awaited(sources.silent())
            own = [has_answered, self._identity.slot if awaited else -1]
            any_has_answered, slot = all_reduce_max(own, self._identity.world)
            if any_has_answered or slot < 0:
                return bool(any_has_answered)
            self._pause(awaited if slot == self._identity.slot else set())
            has_answered = sources.ask_again(steps)

    def why_missing(
        self, silent: Collection[SilentHolder], *, has_copies: bool
    ) -> tuple[str, bool]:
        """Return why a rank lacks copies, and whether the site ordered that; empty: not known."""
        world = self._identity.world
        own = {"agent" if holder.is_own else "partner" for holder in silent}
        own.add(self._node.agent().gone)
        if has_copies:  # no partner has a later one than the rank's own node
            own &= {"agent", "discarded"}
        kinds = list(_REASONS)
        index = max((kinds.index(kind) for kind in own if kind in kinds), default=-1)
        (highest,) = all_reduce_max([index * world + world - 1 - self._identity.slot], world)
        index, from_end = divmod(highest, world)
        if index < 0:
            return "", False
        return _REASONS[kinds[index]].format(world - 1 - from_end), kinds[index] == "discarded"

    def _last_attempt(self) -> tuple[int | None, int | None, bool]:
        """Return the range of the ranks' last steps, and whether the site discarded copies."""
        step = self._node.last_step
        own = [-_NO_STEP, -1] if step is None else [-step, step]
        own.append(self._node.agent().gone == "discarded")
        negated, highest, is_discarded = all_reduce_max(own, self._identity.world)
        if negated == -_NO_STEP:
            return None, None, bool(is_discarded)
        return -negated, highest, bool(is_discarded)

    def _awaited(self, silent: Collection[SilentHolder]) -> set[str]:
        """Return the nodes for which this rank still waits."""
        self._find_in_job({holder.node for holder in silent if not holder.is_own})
        waited = 0.0 if self._began is None else time.monotonic() - self._began

        def patience(holder: SilentHolder) -> float:
            is_in_job = holder.is_own or self._is_in_job[holder.node]
            wait_seconds = self._identity.wait_seconds
            return patience_seconds(holder.silence, is_in_job=is_in_job, wait_seconds=wait_seconds)

        return {holder.node for holder in silent if waited < patience(holder)}

    def _find_in_job(self, nodes: set[str]) -> None:
        """Learn on which of these nodes a rank runs, in two small collectives for each node."""
        world = self._identity.world
        unknown = {_number(node): node for node in nodes - self._is_in_job.keys()}
        while asked := all_reduce_max([max(unknown, default=0)], world)[0]:
            own = self._node.agent()
            (is_in_job,) = all_reduce_max([own.may_serve and asked == _number(own.node)], world)
            if asked in unknown:
                self._is_in_job[unknown.pop(asked)] = bool(is_in_job)

    def _pause(self, to_name: set[str]) -> None:
        now = time.monotonic()
        if self._began is None:
            self._began = self._progress_t = now
            if to_name:
                info(
                    f"the job waits for the agent of {' and '.join(sorted(to_name))}, which may "
                    f"have newer copies of rank {self._identity.slot} and does not answer",
                    always=True,
                )
        if now - self._progress_t >= _PROGRESS_SECONDS:
            self._progress_t = now
            self._node.report_progress()
        time.sleep(_POLL_SECONDS)


def _number(node: str) -> int:
    """Return a positive number for a node's name that fits a collective."""
    return 1 + int.from_bytes(hashlib.blake2b(node.encode(), digest_size=7).digest())
