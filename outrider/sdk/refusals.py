"""Refuse a training that is to be saved, if it cannot be saved or would not resume exactly."""

import contextlib
import weakref
from typing import Any, Final

from outrider.base.system.threads import checked_thread
from outrider.protocol import resume_trace
from outrider.sdk.log import warn_once
from outrider.sdk.rank_parts import RankParts
from outrider.sdk.restore.collectives import first_reason
from outrider.sdk.state import run_identity
from outrider.sdk.state.counted_loader import CountedLoader
from outrider.sdk.state.script_objects import attributes_of
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.folder_access import FolderAccess, try_folder
from outrider.snapshots.layout import job_folder
from outrider.snapshots.restore import newest_step
from outrider.snapshots.shard import lay_out

#: Why a run that is only to be watched is not saved.
NOTHING_ATTACHED: Final = "nothing was attached"
#: Storage that takes longer to answer is no reason to refuse a job: its snapshots report that.
_STORAGE_SECONDS: Final = 5.0
_WHAT_IS_SAVED: Final = "Attach only what 'Which jobs are saved' in docs/sdk.md lists"
_ITERATE_LATER: Final = (
    "iterate the attached loader, and only after restore(); or pass `skips_batches=True` if the "
    "loop finds its place itself"
)
_NEW_NAME: Final = "For a new run, set OUTRIDER_JOB to another name"


class Refusals:
    """Raises RestoreError at a restore, or at the first moment of a step at which the cause shows.

    Attributes:
        restores: the script or its integration has looked for a snapshot.
        has_own_checkpoints: it has said how many steps its own checkpoint has.
        of_framework: why an integration cannot resume this job; empty: it can.
        counted: if it is a `CountedLoader`, the first step has to take a batch from it.
    """

    def __init__(self, parts: RankParts) -> None:
        self._parts = parts
        self._identity = parts.identity
        self._state = parts.training.state
        self._loop = parts.training.loop
        self._copier = parts.saving.copier
        self.restores = self.has_own_checkpoints = False
        self.of_framework = ""
        self.counted = self._state.data
        self._access: FolderAccess | None = None
        self._newest_step: int | None = None
        self._is_active = self._has_begun = self._has_ended = False
        self._may_lack_scheduler = True
        self._unsaved = parts.training.unsaved
        #: Iterators of loaders that the script had at the restore -> the batches taken by then.
        self._early: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    def before_restore(self) -> None:
        """Refuse another user's folder. Collective."""
        is_first = not self.restores
        self.restores = True
        if self._parts.folder is not None and not self._copier.not_saved:
            if is_first:
                self._early.update({x: x._num_yielded for x in self._unsaved.before_restore()})
            if (passes := self._loop.passes) is not None and not self.has_own_checkpoints:
                passes.has_early_batch = bool(getattr(passes.loader._iterator, "_num_yielded", 0))
            # One that is made later may begin at the restored step, by its `last_epoch`.
            self._may_lack_scheduler = _has_unattached_scheduler(self._state)
            self._on_all_ranks(self._why_foreign())

    def nothing_restored(self) -> None:
        """Refuse a new run whose folder can hold no snapshot. Collective."""
        is_saved = self._parts.folder is not None and not self._copier.not_saved
        if is_saved and not self.has_own_checkpoints:  # else its first step shows where it begins
            self._on_all_ranks(self._why_unusable())

    def step_begins(self, steps_done: int) -> None:
        """Check the job before its first step, and what it has done since its last one."""
        if not self._has_begun:
            self._before_first_step()
            self._has_begun = True
        training = self._parts.training
        if self._is_active and not training.device.is_capturing():
            searches = self._identity.slot == 0
            self._unsaved.check(
                steps_done, is_training=training.progress.training, searches=searches
            )
            _refuse_outside_check(self._unsaved.refusal)

    def step_begun(self) -> None:
        """Refuse a resume that has turned out to be wrong, before it trains."""
        if self._is_active and not self._has_ended and self._loop.passes is not None:
            _refuse_outside_check(self._loop.passes.why_not_exact)
        _refuse_outside_check(self._loop.refusal)

    def step_ends(self) -> None:
        """Check, before a step counts, that it has taken the right batch from `data`."""
        if self._loop.passes is not None:
            self._loop.passes.check_step()
        _refuse_outside_check(self._loop.refusal)
        if self._is_active and self._identity.slot == 0:
            self._loop.guarded(self._unsaved.check_loaders)
            _refuse_outside_check(self._unsaved.refusal)
        if not self._is_active or self._has_ended:
            return
        if (passes := self._loop.passes) is not None:
            _refuse_outside_check(passes.why_not_exact)
        if isinstance(self.counted, CountedLoader) and self.counted._iterator is None:
            _refuse_outside_check(f"the first step took no batch from `data`: {_ITERATE_LATER}")

    def step_ended(self) -> None:
        """Check that the step can be saved."""
        if not self._is_active:
            return
        progress = self._parts.training.progress
        is_savable = progress.boundary.step == progress.finished
        if why := self._copier.not_saved or (
            "" if self._has_ended else _why_not_savable(self._state)
        ):
            _refuse_outside_check(f"this job cannot be saved: {why}. {_WHAT_IS_SAVED}")
        _refuse_outside_check(self.of_framework)
        self._has_ended = True
        if is_savable and not self._parts.training.device.is_capturing():
            self._unsaved.step_ended()

    def _before_first_step(self) -> None:
        identity = self._identity
        keeps_own = self.has_own_checkpoints and not self.restores
        if why := self._copier.not_saved:
            is_wanted = identity.root is not None and why != NOTHING_ATTACHED
            if is_wanted and self.restores and not self.has_own_checkpoints:
                raise RestoreError(
                    f"this job cannot be saved: {why}. To have it only watched, unset "
                    "OUTRIDER_SNAPSHOTS, or call continue_from() in place of restore()"
                )
            return
        _refuse(identity.root_refused)
        if (folder := self._parts.folder) is None:
            return
        _refuse(self._why_foreign() or self._why_unusable())
        if self._newest_step is not None and not (self.restores or self.has_own_checkpoints):
            _refuse_outside_check(
                f"job {identity.job!r} has a snapshot of step {self._newest_step} in "
                f"{identity.root}, and this start would begin at step 0 beside it. To continue, "
                f"call restore(). {_NEW_NAME}"
            )
        if not keeps_own:
            if not self.restores:
                self._unsaved.before_restore()
            _refuse_outside_check(self.of_framework or self._why_not_resumable())
        _refuse(folder.claim())
        self._is_active = not keeps_own

    def _why_not_resumable(self) -> str:
        state = self._state
        if state.left_out:
            return f"this job cannot be saved: {state.left_out[0]}. {_WHAT_IS_SAVED}"
        if self._may_lack_scheduler and _has_unattached_scheduler(state):
            return (
                "the optimizer has a scheduler that is not attached, and would start over after a "
                "restart: pass it to attach as `scheduler=`"
            )
        if any(x.num_workers > 1 and not getattr(x, "in_order", True) for x in self._loop.loaders):
            return "a resume cannot tell which batches were taken: remove `in_order=False`"
        if state.skips_batches or state.given_data is None:
            return ""
        if state.data is None:
            return (
                f"`data` is a {type(state.given_data).__name__}, whose position cannot be saved: "
                "attach a DataLoader or an object with state_dict(), or pass `skips_batches=True` "
                "if the loop skips to `run.next_step` itself"
            )
        if self._uses_early_iterator():
            return f"the loop has an iterator of `data` from before restore(): {_ITERATE_LATER}"
        if state.skips_batches is None and isinstance(loader := state.data, CountedLoader):
            parts = [loader.sampler, loader.batch_sampler, loader.is_stream and loader.dataset]
            has_own = not {*map(id, parts)}.isdisjoint(map(id, state.others["extra"].values()))
            if has_own or (
                self.has_own_checkpoints and not hasattr(loader.counts_for, "state_dict")
            ):
                return (
                    "the script may return to its place in the DataLoader itself: pass "
                    "`skips_batches=True` to attach if it skips to `run.next_step`, or "
                    "`skips_batches=False` to have the finished batches skipped"
                )
        return ""

    def _uses_early_iterator(self) -> bool:
        """Return whether the batches come from an iterator that no resume can set.

        One that has given batches only before the restore was a look at the data.
        """
        loader = self.counted
        if not isinstance(loader, CountedLoader) or loader._iterator is not None:
            return False
        return any(
            early._index_sampler is loader._index_sampler and not 0 < taken == early._num_yielded
            for early, taken in self._early.items()
        )

    def _why_foreign(self) -> str:
        why = self._tried().foreign
        variable = run_identity.CONTINUE_VARIABLE
        if not why or run_identity.continues_any():
            return ""
        return f"{why}. {_NEW_NAME}. To continue that one, set {variable}=1"

    def _why_unusable(self) -> str:
        # A restart that has its state goes on: the storage has worked, and may soon work again.
        goes_on = self._identity.attempt > 1 and self._parts.training.progress.finished >= 0
        return "" if goes_on else self._tried().unusable

    def _tried(self) -> FolderAccess:
        """Return what the first rank finds in the job's folder."""
        if self._access is None:
            self._access = FolderAccess()
            if self._identity.slot == 0:
                thread = checked_thread("folder", self._try_folder)
                with contextlib.suppress(RuntimeError):  # the process may not start more threads
                    thread.start()
                    thread.join(_STORAGE_SECONDS)
        return self._access

    def _try_folder(self) -> None:
        root = self._identity.root
        assert root is not None
        self._access = try_folder(job_folder(root, self._identity.job))
        if not self.restores:
            with contextlib.suppress(OSError, SnapshotError, RestoreError):
                self._newest_step = newest_step(root, self._identity.job)

    def _on_all_ranks(self, why: str) -> None:
        with self._parts.training.device.as_current():
            _refuse(first_reason(why, self._identity.slot, self._identity.world))


def _refuse(why: str) -> None:
    if why:
        raise RestoreError(why)


def _refuse_outside_check(why: str) -> None:
    """Refuse, except under `outrider check-resume`, which is there to show the effect."""
    if why and resume_trace.check_folder() is not None:
        warn_once(why, f"outside this check, the job is refused: {why}")
    else:
        _refuse(why)


def _has_unattached_scheduler(state: TrainingState) -> bool:
    """Return whether one of torch's schedulers drives an optimizer, and none is attached."""
    extra = state.others["extra"].values()
    members = [*extra, *(value for item in extra for value in attributes_of(item).values())]
    if state.others["scheduler"] or any("last_epoch" in attributes_of(x) for x in members):
        return False
    steps = (optimizer.inner.step for optimizer in state.optimizers.values())
    return any(hasattr(step, "_wrapped_by_lr_sched") for step in steps)


def _why_not_savable(state: TrainingState) -> str:
    """Return which value of a scheduler or in `extra` cannot be saved; empty: all can."""
    try:
        objects = state.large_objects(state.small.capture())
        lay_out({f"{kind}/{name}": value for (kind, name), value in objects.items()})
    except SnapshotError as error:
        return str(error)
    return ""
