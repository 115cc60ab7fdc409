"""Keep a rank's state recoverable if the rank dies: from a replica, or from per-step copies."""

import contextlib
import sys
import time

from outrider.sdk.log import warn_once
from outrider.sdk.save.periodic import PeriodicSnapshots
from outrider.sdk.save.snapshotter import RankContext
from outrider.sdk.save.step_copier import StepCopier
from outrider.sdk.settings import RunOptions
from outrider.sdk.side_thread import SideThread
from outrider.sdk.state import rank_description
from outrider.sdk.state.frozen import thaw
from outrider.sdk.state.loop_state import StepEndState
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.state_check import ReplicaCheck, next_record_step
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fixed_size import Description
from outrider.snapshots.node_files import CommonSnapshot
from outrider.snapshots.rank_states import proof_of
from outrider.snapshots.replicas import RECORDS_KEPT, Holders, RankInfo, StateRecord


def ranks_differ(state: TrainingState, options: RunOptions, random: RandomGenerators) -> bool:
    """Return whether the ranks are known to need a shard each, before they are compared."""
    return state.is_sharded or options.shards > 1 or random.mode["mode"] == "saved"


class Redundancy:
    """Has the ranks' states compared, and begins or ends this rank's copies by the result.

    Attributes:
        step_copier: makes copies after each step, while no other rank holds the same state.
        had_step_copier: there was one at any time.
        held: the last recorded fingerprints, by step.
        proof: their digest, kept with the rank's RNG and loader state.
        is_closed: the run is ending, so no copier is started any more.
    """

    def __init__(
        self,
        context: RankContext,
        state: TrainingState,
        random: RandomGenerators,
        side: SideThread,
        periodic: PeriodicSnapshots,
    ) -> None:
        self._identity = context.identity
        self._options = context.options
        self._holders = context.holders
        self._progress = context.progress
        self._copier = context.copier
        self._writer = context.writer
        self._budget = context.budget
        self._node_files = context.node_files
        self._state = state
        self._random = random
        self._side = side
        self._periodic = periodic
        #: The next step at whose end the state is checked and recorded.
        self._check_step = 0
        self._first_checked = 0
        self._replica_check: ReplicaCheck | None = None
        self._drawn: dict[str, str] = {}
        self._described: dict[int, Description] = {}
        self.step_copier: StepCopier | None = None
        self.had_step_copier = False
        self.held: dict[str, str] = {}
        self.proof = proof_of({})
        self.is_closed = False

    def start(self) -> None:
        """Start the comparison, in a saved job of several ranks. Raises RuntimeError."""
        root = self._identity.root
        if not self._copier.not_saved and root is not None and self._identity.world > 1:
            assert self._node_files is not None
            self._replica_check = ReplicaCheck(
                self._identity,
                root,
                info=self._info,
                on_compared=self._on_compared,
                plan=self._periodic.plan,
                node_files=self._node_files,
            )
            self._replica_check.thread.start()

    def before_optimizer(self) -> None:
        """Wait for the last step's copy, or after a restore for the memory of the first one."""
        if (copier := self.step_copier) is not None:
            if not self._check_step:
                self._side.wait_for_area()
            copier.before_optimizer()

    def step_ended(self, step: int, *, is_saved_by_all: bool) -> None:
        """Record what this rank holds, if all ranks do so at this step."""
        if step >= self._check_step or (is_saved_by_all and self._replica_check is not None):
            self._check_state(step, "periodic" if is_saved_by_all else None)

    def record_last_step(self, step: int) -> None:
        """Record what this rank holds as the run ends: it may have diverged only now."""
        if self._replica_check is not None and str(step) not in self.held:
            with contextlib.suppress(SnapshotError, RuntimeError):  # a copy reports it
                self._add_record(step, self._fingerprint(step), "final")

    def wait_for_comparison(self) -> None:
        """Wait briefly until the ranks' newest records have been compared.

        The result selects the ranks that write. A snapshot is checked against the newest records,
        so an older result could leave out a rank whose state has diverged since.
        """
        limits = self._options.limits
        deadline = time.monotonic() + limits.patience_seconds
        newest = max(map(int, self.held), default=-1)
        while self._replica_check and self._holders.found.step < newest:
            if time.monotonic() >= deadline:
                return
            time.sleep(limits.poll_seconds)

    def close(self) -> None:
        """End the comparison and the copies, after what they have begun."""
        if self._replica_check is not None:
            self._replica_check.end()
        if self.step_copier is not None:
            self.step_copier.close()

    def wait_for_records(self) -> None:
        """Wait after `close` until this rank's last record is written: a snapshot needs it."""
        if (check := self._replica_check) is not None:
            gathering_seconds = max(0.0, check.gathers_until - time.monotonic())
            self._writer.join(
                check.thread, gathering_seconds + self._options.limits.patience_seconds
            )

    def _info(self) -> RankInfo:
        copier = self.step_copier
        files = self._side.agent_files()
        return RankInfo(
            node=self._side.node,
            every=copier.wanted_interval() if copier else 1,
            send_every=copier.wanted_send_interval() if copier else 1,
            seeds=self._random.seeds,
            rack=files.rack if files else "",
            copies_at=files.copies_at if files else "",
            partners=files.partners if files else 1,
            always_copy=self._options.always_copy or self._changes_in_parts(),
            drawn=self._drawn,
            described=self._described,
        )

    def _changes_in_parts(self) -> bool:
        """Return whether a fault can come between two optimizers, when no rank has a whole step."""
        return len(self._state.optimizers) > 1 and not self._state.is_sharded

    def _on_compared(self, found: Holders) -> None:
        """Copy the state after each step if no other node has it. Called by `ReplicaCheck`."""
        self._holders.found = found
        needed = self._identity.slot in found.copied and not self._copier.not_saved
        if needed and not self._copies_survive_rank() and not self._changes_in_parts():
            if self._identity.slot == min(found.copied):
                warn_once(
                    "no agent",
                    f"the states of {len(found.copied)} ranks are held by no other node, and no "
                    "agent keeps copies of them: if one of these ranks is lost, the job resumes "
                    "from a periodic snapshot",
                )
            return
        self._copy_each_step(needed=needed)
        # Also where this rank copies nothing: its node has to receive.
        first, second = (
            partners.get(self._side.node, "")
            for partners in (found.partners, found.second_partners)
        )
        is_fetched = first or second or found.homes.get(self._identity.slot)
        self._side.set_partners((first, second), found.copies_key if is_fetched else "")
        if (copier := self.step_copier) is not None:
            copier.every = found.every
            copier.send_every = found.send_every

    def _copies_survive_rank(self) -> bool:
        """Return whether an agent or a launcher keeps this rank's copies when it is lost."""
        return bool(self._identity.agent or self._identity.copies)

    def copy_until_compared(self, *, differ: bool) -> None:
        """Copy from the first step on if it may be needed: the ranks are compared only after it."""
        expected = (
            differ
            or ranks_differ(self._state, self._options, self._random)
            or self._options.always_copy
        )
        self._copy_each_step(needed=expected and self._copies_survive_rank())

    def _copy_each_step(self, *, needed: bool) -> None:
        """Begin or end the copies after each step; some jobs need them whatever others hold."""
        needed |= self._changes_in_parts() or (
            self._identity.world == 1 and self._copies_survive_rank()
        )
        copier = self.step_copier
        if needed and copier is None and not (self.is_closed or self._copier.not_saved):
            copier = StepCopier(self._copier, self._budget)
            copier.thread.start()
            self.had_step_copier = True
            self.step_copier = copier
        elif not needed and copier is not None:
            self.step_copier = None
            self._periodic.copies_each_step = False
            copier.close()
            self._copier.end_each_step()
        self._periodic.copies_each_step = self._side.copies_each_step = self.step_copier is not None

    def _describe(self, step: int) -> Description:
        """Note what decides whether the job can change its size; return the large objects' part."""
        boundary = self._progress.boundary
        try:
            large = rank_description.describe_large(self._state, boundary.small)
        except SnapshotError, RuntimeError:  # of the script's own code; a copy reports it
            return {}
        end: StepEndState = thaw(boundary.parts["end"]) if "end" in boundary.parts else {}
        described = {
            **large,
            **rank_description.describe_trained(self._state, self._identity.world),
            **rank_description.describe_small(self._state, boundary.small),
            **rank_description.describe_data(boundary.data, end),
        }
        self._described = dict(
            [*list(self._described.items())[1 - RECORDS_KEPT :], (step, described)]
        )
        return large

    def _check_state(self, step: int, snapshot: CommonSnapshot | None) -> None:
        """Check after the first optimizer step whether the state can be saved.

        Then and at later steps, record what this rank holds.
        """
        first = not self._check_step
        if first:
            self._first_checked = step
        if self._replica_check is None:
            self._check_step = sys.maxsize
        else:
            self._check_step = next_record_step(step, self._first_checked)
        try:
            if first and (why := self._state.why_not_saved()):
                self._copier.stop(why)
                return
            fingerprint = self._fingerprint(step)
            if first:
                self._drawn = self._random.digests()
        except SnapshotError as error:
            self._copier.stop(str(error))
            return
        self._add_record(step, fingerprint, snapshot)

    def _fingerprint(self, step: int) -> str:
        large = self._describe(step) if self._replica_check is not None else {}
        fingerprint = self._state.fingerprint(self._progress.boundary.data, large)
        if self._random.mode["mode"] == "saved":  # no other rank has its random state
            fingerprint += f".{self._identity.slot}"
        return fingerprint

    def _add_record(self, step: int, fingerprint: str, snapshot: CommonSnapshot | None) -> None:
        kept = list(self.held.items())[1 - RECORDS_KEPT :]
        self.held = dict([*kept, (str(step), fingerprint)])
        self.proof = proof_of(self.held)
        if self._replica_check is not None:
            self._replica_check.add(StateRecord(step, fingerprint), snapshot)
