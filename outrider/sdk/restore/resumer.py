"""Resume a run: load the saved state if it is this run's, verify it, and log lost steps."""

import contextlib
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from outrider.protocol.area import SharedFile
from outrider.protocol.local_socket.rank import RerunOrder
from outrider.sdk.log import info, warn_once
from outrider.sdk.restore.collectives import (
    all_reduce_min_max,
    first_reason,
    has_process_group,
    on_all_ranks,
)
from outrider.sdk.restore.late_copies import AgentStatus, OwnNode
from outrider.sdk.restore.lost_steps import EarlierProgress, LossReason, notify_loss, report_start
from outrider.sdk.restore.own_state import find_own_state, recorded_end
from outrider.sdk.restore.reruns import Reruns
from outrider.sdk.restore.resume_check import (
    LossCheck,
    is_untouched,
    probe_output,
    why_not_loaded,
    why_other_output,
)
from outrider.sdk.restore.saved_state import SavedState
from outrider.sdk.restore.state_finder import StateFinder
from outrider.sdk.restore.statement import describe_restore
from outrider.sdk.restore.timeline import (
    JobHistory,
    agreed_history,
    agreed_next_timeline,
    note_timeline,
    read_history,
)
from outrider.sdk.restore.world_size_change import WorldSizeChange
from outrider.sdk.save.recorder import Recorder
from outrider.sdk.save.snapshotter import FINAL, RankContext
from outrider.sdk.state import run_identity
from outrider.sdk.state.loader_positions import has_position
from outrider.sdk.state.loop_state import LoopState, RestoredLoop
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.watch.progress import Boundary
from outrider.snapshots.errors import RestoreError, SnapshotError, StaleFenceError
from outrider.snapshots.fence import raise_fence
from outrider.snapshots.layout import job_folder, next_loss_name, timeline_of
from outrider.snapshots.manifest import RankFacts, ShardFacts
from outrider.snapshots.rank_states import Parts, RankStates, proof_of
from outrider.snapshots.rollback import Rollback, record_rollback
from outrider.snapshots.run_record import RunRecord, read_record, write_record
from outrider.snapshots.shard import ShardContents, StateDict, read_shard


class Resumer:
    """Restores one rank of a job that has a folder for snapshots.

    Attributes:
        was_finished: the run had been marked as finished, and none of its steps is lost.
        needs_snapshot: the next step is to be saved at once, as the first of a new line of steps.
        rerun_steps: the steps that this attempt runs again by the site's order; None: none.
        skipped: first and last step of each run of steps that the job skips.
    """

    def __init__(
        self,
        context: RankContext,
        state: TrainingState,
        generators: RandomGenerators,
        loop: LoopState,
        states: RankStates,
        recorder: Recorder,
        losses: LossCheck,
        report_mismatch: Callable[[str], None],
        arguments: Sequence[str],
        agent: Callable[[], AgentStatus],
    ) -> None:
        self._agent = agent
        self._arguments = arguments
        self._context = context
        self._identity = context.identity
        self._state = state
        self._generators = generators
        self._loop = loop
        self._states = states
        self._recorder = recorder
        self._losses = losses
        self._report_mismatch = report_mismatch
        #: How far the run had come, and why no later step is restored; None: not reported yet.
        self._reported: tuple[EarlierProgress, LossReason] | None = None
        self.was_finished = False
        self.needs_snapshot = False
        #: None: not read yet.
        self._history: JobHistory | None = None
        #: The rollback since which this run has not trained.
        self._rollback: Rollback | None = None
        self.rerun_steps: range | None = None
        self.skipped: list[tuple[int, int]] = []
        #: Digest of the restored state's newest fingerprint: equal on ranks that hold the same.
        self.proof = proof_of({})
        #: The first step that went wrong, if the job rolls back to before it.
        self._wrong_step: int | None = None
        #: The script's `up_to`, if the job had come further.
        self._up_to: int | None = None
        #: The timeline that begins if the script then trains.
        self._next_timeline = 0

    def restore(
        self,
        facts: RankFacts | None,
        previous: SharedFile,
        steps: range,
        order: RerunOrder | None = None,
        *,
        rolls_back: bool = False,
        takes_tie: bool = False,
    ) -> SavedState | None:
        """Load the newest valid state if it is of one of these steps. Collective.

        Args:
            facts: of this rank; None: its state is not saved.
            previous: the agent's copy area of the last attempt, if it was opened before.
            order: of a rerun, if this rank's agent has one.
            rolls_back: the script has chosen the last of `steps`, and gives up later ones.
            takes_tie: also load the step before `steps`, which the script's own checkpoint has.

        Raises:
            RestoreError, StaleFenceError: see `Run.restore`.
        """
        identity = self._identity
        assert identity.root is not None
        began = time.monotonic()
        own = self._loop.note_start() if takes_tie and facts is not None else None
        own_position = self._loop.passes and self._loop.passes.loader.next_iter_state
        if identity.run > 1 and identity.slot == 0:  # a scheduler has the first run's folder only
            with contextlib.suppress(OSError):
                raise_fence(identity.root, identity.job, identity.fence)
        history = agreed_history(identity, asks_archive=facts is not None)
        self._follow(history)
        history.check_own_checkpoint(steps.start, self._folder())
        rollbacks = history.rollbacks
        reruns = Reruns(identity, self._folder(), order, rollbacks)
        notify = self._context.notify
        node = OwnNode(
            agent=self._agent,
            last_step=self._states.last_step(),
            report_progress=lambda: self._context.progress.set_phase("init", time.monotonic_ns()),
        )
        with StateFinder(
            identity, facts, notify, previous, rollbacks=rollbacks, node=node
        ) as finder:
            try:
                saved = self._find(finder, reruns, steps)
            except StaleFenceError as stale:
                if identity.fence:
                    raise
                raise StaleFenceError(
                    f"{stale}. It was started by `outrider run` or a scheduler before: start it "
                    "so again, or set OUTRIDER_FENCE to that number if no rank of it is running"
                ) from None
            if self._wrong_step is None:
                is_lost = saved is None and facts is not None and not steps.start
                if rolls_back:
                    self._check_up_to(finder, steps.stop - 1, is_lost=is_lost)
                self._check_rollback(is_lost=is_lost)
            if saved is not None and saved.step < steps.start - takes_tie:
                saved = None
            why = self._why_not_later(saved, finder)
            if saved is None:
                self.report(steps.start, why, together=True)
                return None
            verified = time.monotonic()
            contents = read_shard(saved.shard, base=saved.base, borrowed=self._state.copied_in())
        assert facts is not None
        is_tie = saved.step < steps.start
        if is_tie and not self._can_complete_own(saved, contents, facts):
            self.report(steps.start, why, together=True)
            return None
        self._check_run(contents.facts, facts)
        keeps_data = is_tie and self._loop.keeps_own_position(steps.start)
        resume = self._load(saved, contents, keeps_data=keeps_data)
        if is_tie and own is not None:
            self._loop.keep_own(own, own_position)
        self.needs_snapshot = bool(self._rollback or self._next_timeline or saved.is_resharded)
        on_disk = saved.snapshot if saved.source != "archive" else None
        if on_disk:
            self._context.progress.restored_on_disk = saved.step
            self._context.progress.restored_timeline = timeline_of(on_disk.folder.name)
        self._context.notify(
            "restored",
            saved.step,
            root=str(identity.root),
            source=saved.source,
            fence=on_disk and on_disk.fence,
            cause=on_disk and on_disk.manifest["cause"],
            manifest=on_disk and str(on_disk.manifest_path),
            verify_s=round(verified - began, 4),
            load_s=round(time.monotonic() - verified, 4),
            **self._given_up(saved.step),
        )
        if not saved.is_resharded:  # the recorded losses and outputs are other ranks'
            self._check_restored(saved, contents)
        if keeps_data and resume.end.get("counted_epoch") is None:
            resume = resume._replace(position=None)
        self._log_statement(saved, contents.facts, resume, steps.start)
        self.report(saved.step + 1, why, together=True)
        if identity.slot == 0 and saved.source == "archive":
            self._report_unknown_loss(saved)
        self._loop.report_conditions()
        return saved

    def _can_complete_own(
        self, saved: SavedState, contents: ShardContents, here: RankFacts
    ) -> bool:
        """Return whether a state may replace the script's checkpoint of its step. Collective.

        It may not if it is another run's, or if the script has changed weights or moments after the
        step. An optimizer that it has not loaded is restored, unless it has made such changes.
        """
        tree, facts, _ = contents
        is_comparable = "run" in facts and facts["slot"] == self._identity.slot
        fits = not saved.is_resharded and not (
            is_comparable and run_identity.differences(facts["run"], here["run"], self._arguments)
        )
        if fits:
            live = self._state.trained()
            buffers = set(self._state.buffer_names)
            parameters = {
                name: {
                    key: item for key, item in table.items() if f"model/{name}/{key}" not in buffers
                }
                for name, table in live["model"].items()
            }
            own = {"model": parameters, "optimizer": live["optimizer"]}
            is_changed = "run" in facts and facts["run"].get("changes_between_steps")
            is_cleared = recorded_end(saved.step, contents, self._states).get("clears_moments")
            optimizers = self._state.optimizers.values()
            if not (is_changed or is_cleared) and all(
                is_untouched(item.inner) for item in optimizers
            ):
                del own["optimizer"]
            fits = not why_not_loaded(own, tree)
        return on_all_ranks(fits, self._identity.world)

    def _log_statement(
        self, saved: SavedState, facts: ShardFacts, resume: RestoredLoop, own_steps: int
    ) -> None:
        slot = self._identity.slot
        is_alone = bool(resume.lost) and not has_process_group(self._identity.world)
        owner = slot if saved.is_resharded else facts.get("slot", slot)
        has_statistics = any(name.endswith("running_mean") for name in facts.get("buffers", ()))
        snapshot = saved.snapshot
        if (
            owner != slot
            and has_statistics
            and not (snapshot and snapshot.shard(slot).get("compared"))
        ):
            taken = f"its own batch statistics: rank {slot} takes those of rank {owner}"
            resume = resume._replace(lost=[*resume.lost, taken])
        folder = f" ({snapshot.folder})" if snapshot and saved.source != "archive" else ""
        text = f"restored step {saved.step} from {saved.source}{folder}"
        if slot == 0 or is_alone:
            text += f": {describe_restore(self._state, self._loop, resume, own_steps)}"
        info(text, always=slot == 0 or is_alone)

    def _given_up(self, restored: int) -> dict[str, Any]:
        """Return which steps the job has given up on purpose, for the event `restored`."""
        assert self._history is not None
        rollbacks = self._history.rollbacks
        if self._next_timeline:
            return {"rollback_timeline": self._next_timeline, "rollback_step": restored}
        if (last := rollbacks.latest) is None:
            return {}
        step = last.step if last.run == rollbacks.run else -1
        return {"rollback_timeline": last.timeline, "rollback_step": step}

    def _find(self, finder: StateFinder, reruns: Reruns, steps: range) -> SavedState | None:
        """Return the newest valid state, or the one that a rerun rolls back to. Collective."""
        order = reruns.order
        # A caller that names its last step has prepared its data for that one.
        if order is not None and (steps.stop > sys.maxsize or steps.stop <= order.first):
            earliest = max(order.earliest, steps.start if steps.start else -1)
            valid_steps = range(earliest, min(order.first, steps.stop))
            if finder.can_roll_back(valid_steps, order.fence):
                saved = finder.find(valid_steps.stop - 1)
                step = -1 if saved is None else saved.step
                reruns.begin(step)
                self._context.notify("gone_back", step)
                self._wrong_step = order.first
                self.rerun_steps = None if order.skips else range(order.first, order.last + 1)
                self.skipped = reruns.skipped
                return saved
        if order is not None:
            reruns.decline()
        saved = finder.find(steps.stop - 1)
        if saved is not None or self._identity.attempt > 1:  # else this is a new run
            self.skipped = reruns.skipped
        return saved

    def _follow(self, history: JobHistory) -> None:
        self._history = history
        self._rollback = history.pending
        self._set_timeline(history.rollbacks.timeline)

    def _set_timeline(self, timeline: int) -> None:
        self._context.progress.timeline = timeline
        note_timeline(self._identity, timeline)

    def continue_from(self, steps_done: int) -> None:
        """Accept a checkpoint of the script's own. Not a collective.

        Raises:
            RestoreError: a rollback has abandoned steps of it, or the rollbacks cannot be read.
        """
        history = self._history or read_history(self._identity)
        self._follow(history)
        history.check_own_checkpoint(steps_done, self._folder())

    def _check_rollback(self, *, is_lost: bool) -> None:
        """Raise RestoreError if the state is gone to which this run was rolled back."""
        rollback = self._rollback
        assert self._history is not None
        run = self._history.rollbacks.run
        if is_lost and rollback and rollback.run == run and rollback.step >= 0:
            raise RestoreError(
                f"rollback to {rollback}: no snapshot in {self._folder()} is that old. Put it "
                "back, or choose a later one with `outrider snapshots rollback`"
            )

    def _check_up_to(self, finder: StateFinder, up_to: int, *, is_lost: bool) -> None:
        """Note whether the job had come beyond the script's `up_to`. Collective.

        Raises:
            RestoreError: it had, and neither a snapshot nor the script has an earlier state.
        """
        identity = self._identity
        later = finder.later_steps(up_to)
        reached = max([*later, -1 if self._rollback else self._recorded_step()])
        reached = all_reduce_min_max(reached, identity.world)[1]
        if reached <= up_to:
            return
        if is_lost:
            oldest = f"the oldest is of step {later[0]}" if later else "there is none"
            raise RestoreError(
                f"restore(up_to={up_to}): the job had finished step {reached}, and no snapshot in "
                f"{self._folder()} is that old: {oldest}. Choose a later step, or set OUTRIDER_JOB "
                "to another name to start from scratch"
            )
        self._up_to = up_to
        self._next_timeline = agreed_next_timeline(identity)

    def _folder(self) -> Path:
        assert self._identity.root is not None
        return job_folder(self._identity.root, self._identity.job)

    def _recorded_step(self) -> int:
        """Return the last finished step in the job's record; -1: there is none to read."""
        with contextlib.suppress(SnapshotError):  # `report` names the damage
            if record := read_record(self._folder()):
                return record.step
        return -1

    def has_trained_before(self) -> bool:
        """Return whether a step of this job is on record."""
        return self._recorded_step() >= 0

    def begin_training(self) -> None:
        """Report lost steps, and begin a new timeline if the script rolled back.

        All ranks call it before the first step. A script that only evaluates an earlier state does
        not come here, and abandons nothing.
        """
        self._notify_loss()
        progress = self._context.progress
        if self._history is None:  # the script restores nothing, and must not wait for the storage
            self._recorder.add(lambda: self._follow(read_history(self._identity)))
            return
        step = progress.finished
        is_first = self._identity.slot == 0
        if self._next_timeline:
            if is_first:
                self._record_up_to(step)
            self._set_timeline(self._next_timeline)
        if is_first and (self._rollback or self._next_timeline):
            record = RunRecord(step, timeline=progress.timeline)  # in place of the abandoned one
            self._recorder.add(lambda: write_record(self._folder(), record))

    def _record_up_to(self, step: int) -> None:
        try:
            record_rollback(self._folder(), step, self._next_timeline)
        except (OSError, SnapshotError) as error:
            warn_once("going back", f"a later start may resume from the wrong step: {error}")
        else:
            info(
                f"the steps after step {step} are abandoned. Remove `up_to` from the script, or "
                "each restart rolls back again",
                always=True,
            )

    def report(self, next_step: int, why: LossReason, *, together: bool = False) -> None:
        """Log, once, how many steps are lost by beginning with this one."""
        if self._reported is None:
            earlier = report_start(self._identity, self._states, next_step, why, together=together)
            self._reported = earlier, why
            self.was_finished = (
                earlier.was_finished
                and earlier.step < next_step
                and self._up_to is None
                and not self._is_record_abandoned()
            )

    def _notify_loss(self) -> None:
        """Report lost steps to the site, now that the script has loaded all that it will."""
        progress = self._context.progress
        # A script whose state is not saved may have loaded a checkpoint without saying so.
        knows_step = not self._context.copier.not_saved or progress.own_checkpoint >= 0
        if self._reported is not None and self._identity.slot == 0 and knows_step:
            earlier, why = self._reported
            notify_loss(self._context.notify, earlier, progress.finished + 1, why)

    def _is_record_abandoned(self) -> bool:
        history = self._history
        if history is None or self._rollback is None:
            return False
        return history.rollbacks.abandoning(self._recorded_step(), history.trained_on) is not None

    def _report_unknown_loss(self, saved: SavedState) -> None:
        """Warn that the archive may be behind, where no record shows how far the job had come."""
        is_last = saved.snapshot is not None and saved.snapshot.manifest["cause"] == FINAL
        if not (is_last or self.has_trained_before()):
            info(
                f"if the job had finished steps after step {saved.step}, they are lost: the "
                "archive has no later one, and the shared folder no record of them",
                always=True,
            )

    def _why_not_later(self, saved: SavedState | None, finder: StateFinder) -> LossReason:
        """Return why no later step than `saved` is restored, whichever rank knows. Collective."""
        missing, is_discarded = finder.memory.why_missing()
        is_damaged = not on_all_ranks(not finder.skipped, self._identity.world)
        if why := self._context.copier.not_saved:
            return LossReason(f"its state is not saved, because {why}")
        if self._wrong_step is not None:
            return LossReason(f"step {self._wrong_step} went wrong", "user")
        if self._rollback is not None:
            return LossReason(f"the job was rolled back to {self._rollback}", "user")
        if self._up_to is not None:
            return LossReason(f"the script calls restore(up_to={self._up_to})", "user")
        if is_discarded:
            return LossReason(missing, "site")
        if saved and saved.source == "archive":
            return LossReason(
                "the shared folder has no valid snapshot, and the archive none of a later step"
            )
        if is_damaged:
            return LossReason("a newer snapshot is damaged")
        return LossReason(missing or self._why_not_copied(saved))

    def _why_not_copied(self, saved: SavedState | None) -> str:
        identity = self._identity
        if saved and saved.source == "memory" and (not saved.snapshot or identity.world == 1):
            return "no later step was copied before the fault"
        if identity.world == 1 and not (identity.agent or identity.copies):
            cause = "a single process keeps its last step only under `outrider run` or an agent"
        elif identity.attempt == 1:
            cause = "no snapshot was completed at its end, and a new or resumed job reads no copies"
        else:
            cause = "no snapshot was completed at the fault, and no later step is whole in memory"
        return f"{cause}; save_every_steps and save_every_seconds limit such a loss"

    def _check_run(self, saved: ShardFacts, here: RankFacts) -> None:
        """Refuse the state of another run, unless the user wants to continue it."""
        identity = self._identity
        assert identity.root is not None
        is_comparable = "run" in saved and saved["slot"] == identity.slot
        why = ""
        if is_comparable:
            why = run_identity.differences(saved["run"], here["run"], self._arguments)
        if on_all_ranks(not why, identity.world):
            return
        text = (
            f"step {saved['step']} in {job_folder(identity.root, identity.job)} was saved by a run "
            f"that differs from this start: {why or 'another rank says how'}"
        )
        variable = run_identity.CONTINUE_VARIABLE
        if not run_identity.continues_any():
            raise RestoreError(
                f"{text}. For a new run, set OUTRIDER_JOB to another name. To continue that one, "
                f"with its weights and learning rate, set {variable}=1; attach(lr_scale=..) then "
                "changes the rate"
            )
        info(
            f"{text}. It is continued with its weights and learning rate, because of {variable}",
            always=identity.slot == 0,
        )

    def _load(
        self, saved: SavedState, contents: ShardContents, *, keeps_data: bool
    ) -> RestoredLoop:
        tree, facts, _ = contents
        identity = self._identity
        generators = self._generators
        generators.adopt(facts["rng"])
        own: Parts = {}
        if saved.snapshot is not None and saved.is_resharded:
            change = WorldSizeChange(
                identity, saved.snapshot, self._state, generators, is_framework=self._loop.framework
            )
            resume = change.restore(contents, self._load_tree)
        else:
            seeds = saved.own_seeds(identity.slot)
            generators.seeds = dict(facts.get("seeds", {}) if seeds is None else seeds)
            resume, own = find_own_state(identity, saved, contents, self._states, generators)
            self._load_tree(tree, resume._replace(position=None) if keeps_data else resume)
        end = resume.end
        small = end.get("small", {})
        if facts.get("slot", identity.slot) != identity.slot and not saved.is_resharded:
            self._state.load_small(small, small)
        is_wrapped = self._loop.passes is None and has_position(resume.position) and not keeps_data
        if is_wrapped and not (generators.reseeds or self._loop.framework):
            # torchdata's loader inside the script's own object draws a seed when it makes its
            # iterator, which the first run did long before. It does so when asked for its position.
            # Other loaders are not asked between `load_state_dict` and their next batch.
            self._state.record_step_end()
        if tree.get("rng"):  # format 1
            generators.load(tree["rng"])
            end["random"] = generators.capture()
        if generators.reseeds:
            generators.seed_all(saved.step + 1)
        is_own = facts.get("slot") == identity.slot and not saved.is_resharded
        self._loop.resume(resume, facts, is_own=is_own)
        progress = self._context.progress
        progress.boundary = Boundary(saved.step, resume.position, end["epoch"], small, own)
        progress.finished = saved.step
        self.proof = proof_of(facts.get("held", {}))
        if own and saved.source != "archive":  # for the next start from this snapshot
            timeline = facts.get("timeline", 0)
            self._recorder.add(lambda: self._states.publish(saved.step, self.proof, own, timeline))
        return resume

    def _load_tree(self, tree: StateDict, resume: RestoredLoop) -> None:
        """Load a state and compare the result with it. Collective.

        Raises:
            RestoreError: on all ranks, if it does not fit one of them or has changed there.
        """
        why = ""
        try:
            self._state.load(tree, resume.position, resume.end["epoch"])
        except RestoreError as error:
            why = str(error)
        else:
            with contextlib.suppress(SnapshotError):  # parameters that are not listed yet
                if changed := why_not_loaded(self._state.tensor_tree(), tree):
                    self._report_mismatch(changed)
                    why = (
                        f"step {resume.step} is not restored as it was saved: {changed}. Give the "
                        "objects the saved types, and change them only after restore()"
                    )
        if first := first_reason(why, self._identity.slot, self._identity.world):
            raise RestoreError(why or f"on another rank: {first}")

    def _check_restored(self, saved: SavedState, contents: ShardContents) -> None:
        """Compare the loaded state with what was recorded (`outrider.sdk.restore.resume_check`)."""
        facts = contents.facts
        identity = self._identity
        probe = self._context.options.probe
        is_own = facts.get("slot") == identity.slot  # a replica has other data, and so other losses
        if is_own and saved.step + 1 != self._wrong_step:
            found = saved.snapshot
            record = found.folder / next_loss_name(identity.slot, found.fence) if found else None
            self._losses.expect(saved.step + 1, facts.get("losses", ()), record)
        if on_all_ranks(probe is not None and "probe" in facts, identity.world):
            assert probe is not None
            output = probe_output(probe, self._state.models.values(), self._generators)
            why = why_other_output(output, facts["probe"]) if is_own else ""
            self._report_mismatch(why)
            if not on_all_ranks(not why, identity.world):
                raise RestoreError(
                    f"step {saved.step}: {why or 'another rank finds another output'}. If the "
                    "model was changed on purpose, start once without `probe`"
                )
