"""Find the newest step that all ranks can restore from copies in memory.

A rank asks its own node first, then its partners. The ranks that have no copy get a replica's
(`from_replicas`). If steps are still missing, ranks ask the nodes that they have left, and all
wait for a silent node that may have them (`late_copies`).
"""

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import cast

from outrider.protocol.area import CopyArea, SharedFile
from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.collectives import all_reduce_max, has_process_group
from outrider.sdk.restore.from_replicas import share_newest, state_classes
from outrider.sdk.restore.late_copies import LateCopies, OwnNode, Silence, SilentHolder
from outrider.sdk.restore.saved_state import SavedState, agree_on_step
from outrider.sdk.settings import RankIdentity
from outrider.snapshots.copy_wire import ANSWER_SECONDS, TIMEOUT_SECONDS, NoAnswerError, fetch_copy
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.holders import LAST_HOLDERS, Holders, read_holders
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.replicas import read_last_attempt
from outrider.snapshots.rollback import Rollbacks
from outrider.snapshots.shard import read_facts
from outrider.snapshots.validation import why_not_finite

#: Returns whether a rank could load a shard.
Fits = Callable[[ShardFacts], bool]


class MemoryFinder:
    """One slot's copies from the last attempt.

    Args:
        identity: of this rank; `root` must be set.
        fits: None: this rank loads nothing, but takes part in the collectives.
        previous: the agent's copy area of that attempt, if the caller has opened it before.
        rollbacks: of the job; no copy that they abandon is found.

    Attributes:
        at_hand: the copies on this node, and those that were fetched so far.
    """

    def __init__(
        self,
        identity: RankIdentity,
        fits: Fits | None,
        previous: SharedFile,
        rollbacks: Rollbacks,
        node: OwnNode,
    ) -> None:
        assert identity.root is not None
        self._identity = identity
        self._folder = job_folder(identity.root, identity.job)
        self._fits = fits
        self._previous = previous
        self._rollbacks = rollbacks
        self._node = node
        self._late = LateCopies(identity, node)
        self._last = Holders()
        self.at_hand: list[SavedState] = []
        #: The rank's own agent, while it has not answered.
        self._silent_agent: SilentHolder | None = None
        #: By address: the nodes that may have copies of this slot, and the silent ones among them.
        self._holders: dict[str, str] = {}
        self._silent: dict[str, SilentHolder] = {}
        self._answer_seconds = ANSWER_SECONDS
        self._has_asked_former_node = False
        # A first attempt may be meant to roll back, after someone removed the newest snapshots.
        can_agree = identity.world == 1 or has_process_group(identity.world)
        if identity.attempt > 1 and can_agree:
            self._last = read_holders(self._folder, LAST_HOLDERS, slot=identity.slot)
            self._read_own_node()
            self._holders = _holders_of(identity.slot, self._last, has_moved=not self.at_hand)
        copied = self._last.copied
        self._copies_for_replicas = identity.slot in copied and len(copied) < identity.world
        self._any_copies_for_replicas = False

    def find(self, after: int, limit: int) -> SavedState | None:
        """Return this rank's state of the newest step in memory that is later than `after`.

        Collective, if there is a process group; also in a first attempt, because torchrun's agents
        count attempts for each node.
        """
        steps = range(after + 1, limit + 1)
        while True:
            found = agree_on_step(
                lambda last: self._newest(range(steps.start, last + 1)),
                limit,
                self._of_all_ranks,
            )
            found = found or self._from_replicas(steps)
            if not self._late.wait(self, found.step if found else after, limit):
                return found

    def why_missing(self) -> tuple[str, bool]:
        """Return what `LateCopies.why_missing` does. Collective."""
        return self._late.why_missing(self.silent(), has_copies=bool(self.at_hand))

    def copies_of(self, steps: range) -> Iterator[SavedState]:
        """Yield this slot's copies of these steps: those at hand, then those that nodes keep."""
        wanted = (copy for copy in self.at_hand if copy.step in steps)
        yield from sorted(wanted, key=lambda copy: -copy.step)
        for address in [address for address in self._holders if address not in self._silent]:
            yield from self._fetch(address, steps)

    def silent(self) -> list[SilentHolder]:
        """Return the nodes that were asked for this slot's copies, and have not answered."""
        return list(filter(None, [self._silent_agent, *self._silent.values()]))

    def ask_former_node(self, steps: range) -> bool:
        """Ask the node that this rank has left for these steps, once; return whether it had one."""
        slot = self._identity.slot
        address, node = self._last.homes.get(slot), self._last.nodes.get(slot, "")
        has_moved = node != self._node.agent().node
        may_be_newer = (
            self._last.send_every or not self._last.copied
        ) and address not in self._silent
        if self._has_asked_former_node or not (may_be_newer and address and has_moved):
            return False
        self._has_asked_former_node = True
        self._holders[address] = node
        copy = next(self._fetch(address, steps), None)
        if address in self._silent and self._silent[address].silence == "down":
            del self._silent[address], self._holders[address]  # without a copy, it does not listen
        return copy is not None

    def ask_again(self, steps: range) -> bool:
        """Ask the silent nodes for these steps; return whether one has answered."""
        before = len(self.silent())
        if self._silent_agent is not None:
            self._read_own_node()
        # A starved process may never answer within the first time-out.
        self._answer_seconds = min(2 * self._answer_seconds, TIMEOUT_SECONDS)
        for address in list(self._silent):
            del self._silent[address]
            next(self._fetch(address, steps), None)
        return len(self.silent()) < before

    def _of_all_ranks(self, step: int) -> tuple[int, int]:
        """Return the lowest and highest step; note if any slot copies for replicas. Collective."""
        own = [-step, step, self._copies_for_replicas]
        negated, highest, any_copies = all_reduce_max(own, self._identity.world)
        self._any_copies_for_replicas = bool(any_copies)
        return -negated, highest

    def _read_own_node(self) -> None:
        agent = self._node.agent()
        self._silent_agent = None
        if agent.silence is not None and not self._previous and self._fits is not None:
            self._silent_agent = SilentHolder(agent.node, agent.silence, is_own=True)
        own = self._copies_in((self._previous or agent.previous, self._identity.copies))
        self.at_hand = [*own, *(copy for copy in self.at_hand if copy.source != "memory")]

    def _copies_in(self, files: Iterable[SharedFile]) -> list[SavedState]:
        """Return the copies that this run made in the last attempt that made any, newest first."""
        identity = self._identity
        found = []
        for file in files:
            with contextlib.suppress(OSError, ValueError, KeyError, RestoreError):
                area = CopyArea.open(file)
                for label in area.whole():
                    copy = SavedState(label.step, "memory", area.view(label))
                    facts = read_facts(area.view(label))
                    if label.attempt < identity.attempt and self._is_of_run(label.step, facts):
                        found.append((label.attempt, copy))
        last = max((attempt for attempt, _ in found), default=0)
        return sorted((copy for of, copy in found if of == last), key=lambda copy: -copy.step)

    def _is_of_run(self, step: int, facts: ShardFacts) -> bool:
        """Return whether a copy is of this run of the script, and no rollback has abandoned it."""
        run = facts.get("run")
        is_abandoned = self._rollbacks.abandoning(step, facts.get("timeline", 0)) is not None
        return (run["number"] if run else 1) == self._identity.run and not is_abandoned

    def _fetch(self, address: str, steps: range) -> Iterator[SavedState]:
        identity = self._identity
        key = self._last.copies_key
        while steps:
            try:
                data = fetch_copy(
                    address, key, identity.job, identity.slot, steps, self._answer_seconds
                )
            except NoAnswerError as error:
                info(f"no answer from the node at {address}: {error}")
                silence: Silence = "late" if error.is_listening else "down"
                self._silent[address] = SilentHolder(self._holders[address], silence)
                return
            except (OSError, ValueError) as error:
                warn_once(f"partner {address}", f"no copy from the node at {address}: {error}")
                del self._holders[address]
                return
            if data is None:
                return
            facts = read_facts(data)
            copy = SavedState(facts["step"], "partner", data)
            if self._is_of_run(copy.step, facts):
                self.at_hand.append(copy)
                yield copy
            steps = range(steps.start, min(copy.step, steps.stop - 1))

    def _newest(self, steps: range) -> SavedState | None:
        """Return the newest valid copy that the last attempt made after one of these steps."""
        is_alone = self._identity.world == 1  # then no other rank's copy has to match
        if self._fits is None or not (self._last.copied or is_alone):
            return None
        series = None if is_alone else self._last.series
        return next((copy for copy in self.copies_of(steps) if self._is_usable(copy, series)), None)

    def _is_usable(self, copy: SavedState, series: str | None) -> bool:
        """Return whether a copy is this rank's, fits and is valid. `series` None: of any."""
        assert self._fits is not None and isinstance(copy.shard, memoryview)
        try:
            facts = read_facts(copy.shard)
            if series not in (None, facts.get("series", "")) or not self._fits(facts):
                return False
            if (facts["step"], facts["rank"]) != (copy.step, self._identity.rank):
                return False
            why = why_not_finite(facts, copy.shard, moments=True)
        except RestoreError, ValueError, KeyError:
            why = "it is not a shard"
        if why is not None:
            warn_once(why, f"copy of step {copy.step} skipped: {why}")
        return why is None

    def _fetch_common_step(self, steps: range) -> None:
        """Let the slots that copy their steps for their replicas get the same step. Collective."""
        world = self._identity.world
        takes_part = self._copies_for_replicas

        def of_copying_slots(step: int) -> tuple[int, int]:
            negated, highest = all_reduce_max([-step if takes_part else -sys.maxsize, step], world)
            return min(-negated, highest), highest

        agree_on_step(
            lambda last: self._newest(range(steps.start, last + 1)) if takes_part else None,
            steps.stop - 1,
            of_copying_slots,
        )

    def _from_replicas(self, steps: range) -> SavedState | None:
        """Return the newest of these steps that a replica of every rank has in memory."""
        identity = self._identity
        if not has_process_group(identity.world):
            return None
        if self._any_copies_for_replicas:
            self._fetch_common_step(steps)
        is_saved = self._fits is not None
        usable = [
            copy
            for copy in self.at_hand
            if is_saved and copy.step in steps and self._is_usable(copy, None)
        ]
        attempts = [read_facts(cast(memoryview, copy.shard))["attempt"] for copy in usable]
        # Copies of different attempts may belong to different lines of steps.
        attempt, is_unsaved = all_reduce_max(
            [max(attempts, default=0), not is_saved], identity.world
        )
        if not attempt or is_unsaved:
            return None
        own = {copy.step: copy for copy, of in zip(usable, attempts, strict=True) if of == attempt}
        recorded = read_last_attempt(self._folder, identity.slot)
        classes = state_classes(identity, recorded.held)
        shards = {step: cast(memoryview, copy.shard) for step, copy in own.items()}
        if classes is None or (shared := share_newest(identity, classes, shards)) is None:
            return None
        step, shard = shared
        if step in own:
            return own[step]
        replica = read_last_attempt(self._folder, read_facts(shard)["slot"])
        return SavedState(step, "replica", shard, infos=(recorded.info, replica.info))


def _holders_of(slot: int, last: Holders, *, has_moved: bool) -> dict[str, str]:
    """Return address -> node, of those that keep a slot's copies, in the order to ask them."""
    node = last.nodes.get(slot, "")
    home = [(last.homes.get(slot, ""), node)] if last.send_every else []
    partners = [
        (last.partner_addresses.get(slot, ""), last.partners.get(node, "")),
        (last.second_partner_addresses.get(slot, ""), last.second_partners.get(node, "")),
    ]
    in_order = [*partners, *home] if has_moved else [*home, *partners]  # its home may be lost
    return {address: name for address, name in in_order if address}
