"""Record a rank's RNG, loader and scheduler state at each step; restore it after a restart.

Parameters change inside a step. Generators, schedulers and counters also change between two, in
code that a restarted script skips (an evaluation after the step) or runs once more (the head of an
epoch). So they are recorded at up to three moments, and set again when the script gets there:

- `end`: of the step, with the data position.
- `next`: when the script asks for the next batch or begins the next step, whichever comes first.
- `pass`: when it begins a new pass over the data before that step.
"""

import contextlib
import functools
import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, TypedDict

from outrider.sdk.log import info, warn_once
from outrider.sdk.state import fabric_loaders, loader_hooks, loader_positions, plain_order
from outrider.sdk.state.between_steps import read_sums, set_buffers
from outrider.sdk.state.counted_passes import CountedPasses, IteratorPasses
from outrider.sdk.state.derived_epoch import DerivedEpoch, unknown_epoch
from outrider.sdk.state.epoch_counters import EpochCounters
from outrider.sdk.state.fetched_ahead import FetchedAhead, LoaderPosition
from outrider.sdk.state.frozen import NotSmallError, freeze, freeze_plain, thaw
from outrider.sdk.state.passes import OrderOnly, Passes
from outrider.sdk.state.randomness import RandomGenerators, RandomState
from outrider.sdk.state.resume_conditions import open_conditions
from outrider.sdk.state.run_identity import CONTINUE_VARIABLE, unless_continued
from outrider.sdk.state.sample_order import Order
from outrider.sdk.state.small_objects import SmallValues
from outrider.sdk.state.training_state import TrainingState, detached
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.rank_states import Parts, RankStates

#: A longer data position is in the shard only.
_POSITION_BYTES_MAX: Final = 1 << 17
#: Where a script is when it has run its code after a step. `close`: its run has ended there.
MOMENTS: Final = ("fetch", "step", "pass", "close")
_EMPTY_EPOCHS: Final = (
    "the loop began with an earlier epoch than was saved: those epochs ran without batches; "
    "`for epoch in run.epochs(N)` begins with the saved one"
)
_AFTER_STEP: Final = "after the saved step. Move that change into `run.step()`"
_UNCHANGED: Final = {at: freeze((at, {}, {})) for at in MOMENTS}


class StepEndState(TypedDict, total=False):
    """The part `end`. A snapshot of format 1 has none.

    Attributes:
        position, epoch: of the data, before the batches that were fetched ahead.
        counted_epoch, epoch_count: what `Run.epochs` has yielded last, and what it was asked for.
        orders: of the current pass of each loader.
        ahead: the generators before each batch that was fetched ahead.
        fetches: the arguments of `FetchedAhead`.
        batches: of the current pass of a loader that is not torchdata's.
        most_fetches: see `Passes`.
        enumerated: the items that `Run.enumerate` has yielded in the current pass.
        at_start: digests of generators and small objects before a start that restored nothing.
        counters: see `EpochCounters.offsets`.
        unattached: see `UnsavedState`.
        drawn: the script's own generators that have changed before each `next` so far.
        clears_moments: it was seen to empty an optimizer's state between two steps.
        batches_taken: the counts of the loaders in `extra` as the next step begins.
        changes: see `between_steps.Changes`; it is added as the next step begins.
    """

    random: RandomState
    small: SmallValues
    position: bytes
    epoch: int | None
    counted_epoch: int | None
    epoch_count: int | None
    orders: list[Order]
    passes: int
    peeks: int
    leaves_passes: bool
    ahead: list[RandomState]
    fetches: tuple[int | None, int, bool]
    batches: int
    most_fetches: int
    enumerated: int
    at_start: list[bytes]
    counters: dict[str, int]
    unattached: dict[str, str]
    drawn: list[str]
    clears_moments: bool
    batches_taken: list[int]
    changes: tuple[dict[str, bytes], dict[str, int]]


class Moment(NamedTuple):
    """The part `next` or `pass`: what has changed since the end. `at`: one of `MOMENTS`."""

    at: str
    random: RandomState
    small: SmallValues


class StepEnd(NamedTuple):
    """What a copy of a step needs. `parts` gets the later ones as they are recorded."""

    position: Any
    epoch: int | None
    small: SmallValues
    parts: Parts


class RestoredLoop(NamedTuple):
    """What was recorded around the restored step.

    Attributes:
        moments: by part, those that all ranks have.
        has_random_state: every rank has its own generators in `next`.
        is_resharded: it was saved by another number of ranks.
        lost: what ranks had of their own, and do not get back.
    """

    step: int
    position: Any
    end: StepEndState
    moments: dict[str, Moment]
    has_random_state: bool
    is_resharded: bool = False
    lost: Sequence[str] = ()


def read_moments(parts: Parts) -> dict[str, Moment]:
    """Return the parts other than `end`. Raises ValueError."""
    return {name: Moment(*thaw(frozen)) for name, frozen in parts.items() if name != "end"}


class LoopState:
    """Records the RNG and loader state on the training thread, and restores it.

    Args:
        states: where it is kept; None: nothing is saved, and nothing recorded.
        speaks: this rank logs what it observes after a restore.
        count: does work between two steps, and counts its time as overhead.

    Attributes:
        framework: the loop is a framework's, which goes to the saved batch by itself.
        repeats_gap: the framework runs again what followed the saved step.
        before_fetch: called when the script asks for a batch.
        counted_epoch: what `Run.epochs` has yielded last.
        orders: of the passes of a plain loader, or of a framework's that is not observed.
        unattached: saved with each step for `UnsavedState`.
        own: what the script has set, if its own checkpoint has the restored step.
        own_steps: in the script's own checkpoint, unless a later step was restored.
        refusal: why the resume is known to be wrong; empty: nothing is known.
    """

    def __init__(
        self,
        state: TrainingState,
        generators: RandomGenerators,
        states: RankStates | None,
        *,
        speaks: bool,
        count: Callable[[Callable[[], None]], None],
    ) -> None:
        self._state = state
        self._generators = generators
        self._states = states
        self._should_log = speaks
        self._count = count
        self.framework = False
        self.repeats_gap = False
        self.before_fetch: Callable[[], None] = lambda: None
        self.counted_epoch: int | None = None
        self.orders: list[Order] = []
        self.unattached: dict[str, str] = {}
        self.passes: Passes | None = None
        self._observers: list[OrderOnly] = []
        if states is not None and loader_hooks.can_observe(state.data):
            self.passes = Passes(state.data, state.sampler, generators, self)
            self._observers.append(self.passes)
        self._counted: CountedPasses | None = None
        if states is not None and not self.passes and CountedPasses.can_observe(state.data):
            self._counted = CountedPasses(state.data, self)
        #: Sees every batch of the script's loop, unlike the observer that `before_restore` may add.
        self._batches = self.passes or self._counted
        if self._batches is not None:
            self._batches.counters = EpochCounters()
        self._end: StepEndState = {}
        self.own = Moment("step", {}, {})
        self.own_steps = 0
        self.refusal = ""
        self._drawn: list[str] | None = None
        #: The script's generators that a restore has left alone, as they were then.
        self._held_back: RandomState = {}
        self._clears_moments = False
        self._optimizers_with_state = 0
        #: That checkpoint has the restored step, which was the last one of its pass.
        self._ends_pass = False
        #: It has, and the script has not loaded that step's state of torch's generator.
        self._replaced_random = False
        #: From which a plain loader draws until the first step; None: it has begun no pass.
        self._saved_order: RandomState | None = None
        self._at_start: list[bytes] = []
        self._derived: DerivedEpoch | None = None
        self._enumerated: int | None = None
        #: Where `enumerate` goes on, until the first step after a restore; None: not recorded.
        self._saved_index: int | None = 0
        #: The parts of the last step, while later ones may be added.
        self._parts: Parts | None = None
        self._step = -1
        self._proof = b""
        self._keeps_position = True
        self._resume: RestoredLoop | None = None
        self._scheduler_step: int | None = None
        self._is_back = False
        self._is_resharded = self._has_lost_state = False
        self._epoch_count: int | None = None
        #: The small objects before the head of the saved epoch ran a second time.
        self._before_head: SmallValues | None = None
        #: What the restored shard records about its state, until the first step begins.
        self._restored: ShardFacts | None = None
        #: Of the restored tensors, if the script had changed some after that step.
        self._restored_sums: dict[str, int] = {}
        #: The objects in `extra` that have the position of a loader.
        self._other_loaders: list[tuple[str, str]] = []
        self._saved_taken: list[int] | None = None
        #: One of them has given its batch for the first step, and may have drawn random numbers.
        self._other_has_fetched = False
        state.before_other_fetch = self._other_loader_fetches

    @property
    def generators(self) -> RandomGenerators:
        """All random generators of this rank."""
        return self._generators

    @property
    def loaders(self) -> list[Any]:
        """The loaders whose order is kept."""
        return [observer.loader for observer in self._observers]

    def epoch_begins(self, *, continues: bool) -> None:
        """Keep or repeat what a framework draws as the order of an epoch; it does so next.

        Args:
            continues: it skips the batches that were trained on before a restart.
        """
        if self._states is None:
            return
        if self._resume is not None and continues:
            for order in self.orders:
                self._generators.apply(order["loader"])
            return
        self.pass_begins()
        self.orders = [{"loader": self._generators.capture()}]

    def observe(self, observer: OrderOnly) -> None:
        """Keep the order of a framework's loader."""
        observer.loop = self
        if observer.generators is not self._generators:
            self._generators.loader_generators = observer.generators.loader_generators
        if len(self._observers) < len(self.orders):
            observer.order = self.orders[len(self._observers)]
        self._observers.append(observer)

    def follow(self, passes: CountedPasses) -> None:
        """Count a script's passes over a framework's loader. Call it before a restore."""
        self._counted = passes

    def keep_observers(self, loaders: Iterable[Any]) -> None:
        """Forget all of a framework's loaders but these: it may make new ones for each epoch."""
        kept = set(map(id, loaders))
        for observer in [item for item in self._observers if id(item.source) not in kept]:
            loader_hooks.forget(observer)
            self._observers.remove(observer)

    def close(self) -> None:
        """Leave the loaders alone from now on."""
        self._parts = self._resume = None
        for observer in self._observers:
            loader_hooks.forget(observer)
        if self._counted is not None:
            self._counted.close()

    # Recording.

    def step_ended(self, step: int, *, can_be_saved: bool) -> StepEnd | None:
        """Record the end of a step, if it can be saved; `keep` has to follow."""
        self._parts = self._resume = None
        self._saved_index = 0
        ahead = self.passes.step_ended() if self.passes is not None else []
        if self._counted is not None:
            self._counted.step_ended()
        if not can_be_saved:
            return None
        position, epoch = self._state.record_step_end()
        if self._states is None:
            return StepEnd(position, epoch, {}, {})
        end: StepEndState = {
            "random": self._random(),
            "small": self._state.small.capture(),
            "counted_epoch": self.counted_epoch,
            "epoch_count": self._epoch_count,
            "orders": [observer.order for observer in self._observers]
            if self._observers
            else self.orders,
        }
        if not self._end:
            self._other_loaders = _with_positions(end["small"])
        if self._enumerated is not None:
            end["enumerated"] = self._enumerated
        if self._at_start:
            end["at_start"] = self._at_start
        if self.unattached:
            end["unattached"] = self.unattached
        if self._drawn is not None:
            end["drawn"] = self._drawn
        if self._clears_moments:
            end["clears_moments"] = True
        elif self._at_start:
            self._optimizers_with_state = self._state.optimizers_with_state()
        if counted := self.passes or self._counted:
            end["passes"] = counted.passes
            if counted.counters and counted.counters.offsets:
                end["counters"] = counted.counters.offsets
        if (passes := self.passes) is not None:
            end["peeks"] = passes.peeks
            end["most_fetches"] = passes.most_fetches
            end["leaves_passes"] = passes.leaves_passes
            is_sure = passes.ahead.is_sure
            if ahead and ahead[0].position is not None:
                position, epoch, end["passes"], order, _ = ahead[0]
                end["orders"] = [order]
                end["ahead"] = [moment.random for moment in ahead]
                is_sure &= ahead[0].passes == ahead[-1].passes
            end["fetches"] = (passes.ahead.depth, passes.ahead.per_step, is_sure)
        if self._counted is not None:
            end["batches"] = self._counted.batches
        end["epoch"] = None if epoch is None else int(epoch)
        if position is not None and self._keeps_position:
            self._keeps_position = False
            with contextlib.suppress(NotSmallError):
                if len(frozen := freeze(position)) <= _POSITION_BYTES_MAX:
                    end["position"] = frozen
                    self._keeps_position = True
        self._end = end
        self._step = step
        self._parts = {"end": freeze_plain(end)}
        return StepEnd(position, epoch, end["small"], self._parts)

    def keep(self, proof: bytes) -> None:
        """Let the end of the last step outlive this rank (`outrider.snapshots.rank_states`)."""
        self._proof = proof
        if self._states is not None and self._parts is not None:
            self._states.write(self._step, proof, "end", self._parts["end"])

    def is_after_step(self, step: int) -> bool:
        """Return whether the script is in code that a start from this step would skip."""
        parts = self._parts
        return step == self._step and not self.repeats_gap and list(parts or ()) == ["end"]

    def fetching(self) -> None:
        """Note that the script asks for a batch."""
        self.before_fetch()
        self._count(lambda: self.guarded(self._reach, "fetch"))

    def step_begins(self) -> None:
        """Note that the script begins a step."""
        if self._resume is not None or (self._parts and "next" not in self._parts):
            self.guarded(self._reach, "step")
        self._is_back = True
        if self._restored is not None:
            self.guarded(self._report_open_conditions, self._restored)
            self._restored = None
        had = self._optimizers_with_state
        if had and self._parts and self._state.optimizers_with_state() < had:
            self._clears_moments = True
            self.add_to_end({"clears_moments": True})
        if self.unattached and "unattached" not in self._end:
            self.add_to_end({"unattached": self.unattached})
        if self._other_loaders:
            self.guarded(self._check_other_loaders)
        self._parts = None

    def _check_other_loaders(self) -> None:
        extra = self._state.others["extra"]
        states = [
            x.state_dict() for key, x in extra.items() if ("extra", key) in self._other_loaders
        ]
        taken = list(map(loader_positions.batches_of, loader_positions.positions_in(states)))
        self.add_to_end({"batches_taken": taken})
        saved, self._saved_taken = self._saved_taken, None
        if saved not in (None, taken):
            self.report_inexact(
                "a loader in `extra` is at another batch than it was: take the epochs from "
                "`run.epochs`, or both batches from `data`, as with StackDataset",
                certain=True,
            )

    def add_to_end(self, facts: StepEndState) -> None:
        """Add to the record of the last step what is known only as the next one begins."""
        if self._parts is not None:
            self._end |= facts
            self._parts["end"] = freeze_plain(self._end)
            self.keep(self._proof)

    def run_finishes(self) -> None:
        """Note that the run ends, if the script's code after the last step changed nothing."""
        if self._resume is None and self._parts is not None:
            self.guarded(self._record_close, self._parts)

    def _record_close(self, parts: Parts) -> None:
        now = self._random(), self._state.small.capture()
        if "next" not in parts and now == (self._end["random"], self._end["small"]):
            self._record("next", "close")

    def pass_repeats(self) -> None:
        """Note that the script had only peeked at the saved pass, and begins it again."""
        self._is_back = False

    def pass_was_left(self) -> None:
        """Note that the script has gone on from the saved pass without a step."""
        self._is_back |= self._resume is not None and "next" not in self._resume.moments

    def pass_begins(self, *, in_place_of_rest: bool = False) -> None:
        """Note a new pass; `in_place_of_rest`: the script did not return to the saved one."""
        resume = self._resume
        if resume is None:
            self.guarded(self._record, "pass", "pass")
        elif in_place_of_rest or (self.framework and not self.repeats_gap):
            self.guarded(self._go_to_next_pass, resume)

    def guarded(self, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function whose error stops no training, but a resume that it leaves undone."""
        try:
            function(*arguments)
        except Exception as error:  # the script's objects may raise anything
            if self._resume is not None and not self._is_back:
                self.report_inexact(f"its loop's state could not be set: {error!r}", certain=True)
            warn_once("loop", f"error in monitoring of the loop, training continues: {error!r}")

    def _random(self) -> RandomState:
        generators = self._generators
        return generators.capture_unseeded() if generators.reseeds else generators.capture()

    def _reach(self, at: str) -> None:
        if self._resume is not None:
            self._go_to_next(self._resume, at)
            return
        parts = self._parts
        # A resumed loop fetches from the saved pass first, not from the next.
        if parts is not None and "next" not in parts and (at == "step" or "pass" not in parts):
            self._record("next", at)

    def _record(self, part: str, at: str) -> None:
        if self._parts is None or self._states is None or self.repeats_gap:
            return
        end = self._end
        random = self._random()
        small = self._state.small.capture()
        if part == "next" and at != "close" and self._generators.adopted:
            self._note_drawn(_changed(random, end["random"]))
        if random == end["random"] and small == end["small"]:
            frozen = _UNCHANGED[at]
        else:
            changes = (at, _changed(random, end["random"]), _changed(small, end["small"]))
            frozen = freeze_plain(changes)
        self._parts[part] = frozen
        self._states.write(self._step, self._proof, part, frozen)

    def _note_drawn(self, changed: RandomState) -> None:
        kinds = self._generators.adopted if self._drawn is None else self._drawn
        self._drawn = [kind for kind in kinds if kind in changed]

    # Resuming.

    def _hold_back(self, resume: RestoredLoop) -> None:
        """Leave the script's generators alone until its first fetch or step.

        It may draw from them for its setup, or to return to its place. Only one that it draws from
        before each step, as for the batch, is needed earlier.
        """
        self._drawn = resume.end.get("drawn")
        if (moment := resume.moments.get("next")) is not None and moment.at != "close":
            self._note_drawn(moment.random)
        early = () if self._state.skips_batches else self._drawn or ()
        now = self._generators.capture_adopted()
        self._held_back = {kind: state for kind, state in now.items() if kind not in early}

    def resume(self, resume: RestoredLoop, facts: ShardFacts, *, is_own: bool) -> None:
        """Set the generators as at the end of the restored step, and expect the later moments."""
        end = resume.end
        self._resume = resume
        self._restored = facts
        self._is_resharded = resume.is_resharded
        self._has_lost_state = resume.is_resharded or bool(resume.lost)
        self._at_start = end.get("at_start", [])
        self._other_loaders = _with_positions(end.get("small", {}))
        self._saved_taken = end.get("batches_taken")
        if is_own and (sums := end.get("changes", ({}, {}))[1]):
            with contextlib.suppress(SnapshotError):  # parameters that are not listed yet
                self._restored_sums = read_sums(self._state, sums)
        if resume.position is not None:
            self._saved_index = None if resume.is_resharded else end.get("enumerated")
        self._scheduler_step = self._state.scheduler_step()
        self.counted_epoch = end.get("counted_epoch")
        self._clears_moments = end.get("clears_moments", False)
        self.unattached.update(end.get("unattached", {}))
        self.orders = end.get("orders", [])
        for order in self.orders if resume.is_resharded else ():
            order.pop("workers", None)  # all ranks would get the noise of one
        for observer, order in zip(self._observers, self.orders, strict=False):
            observer.order = order
        self._hold_back(resume)
        self.at_saved_step(self._held_back)
        if self._counted is not None and resume.position is not None:
            self._counted.resume(resume.position, end.get("batches", 0))
            self._counted.passes = end.get("passes", 0)
        if (counted := self.passes or self._counted) and counted.counters:
            counted.counters.offsets = end.get("counters", {})
        if (passes := self.passes) is not None and resume.position is not None:
            random = end.get("random", {})
            ahead = end.get("ahead", [])
            position = LoaderPosition(
                loader_positions.fitted(resume.position, passes.loader),
                end.get("epoch"),
                end.get("passes", 0),
                passes.order,
                ahead[0] if ahead else random,
            )
            if position.position is not resume.position:  # its batches may have another size
                self._saved_index = None
            passes.resume(position, [*ahead, random] if ahead else [])
            passes.leaves_passes = end.get("leaves_passes", False)
            if "fetches" in end:
                passes.ahead = FetchedAhead(*end["fetches"])
            passes.peeks = end.get("peeks", 0)
            passes.most_fetches = end.get("most_fetches", 0)

    def before_restore(self) -> None:
        """Observe what a loop needs to find its place again."""
        if self.passes is not None:
            self.passes.before_restore()
        if self._states is None:
            return
        if self.framework and self._batches is not None:
            self._batches.counters = None
        if not (self._batches or self.framework) and IteratorPasses.can_observe(self._state.data):
            self._counted = IteratorPasses(self._state.data, self)
            self._counted.counters = EpochCounters()
        if self._state.data is None and not (self.framework or self._generators.reseeds):
            hook = functools.partial(self.guarded, self._plain_pass_begins)
            plain_order.before_passes(self._state.given_data, hook)

    def note_start(self) -> Moment:
        """Return what the script has before a restore. If none follows, keep its digests."""
        now = Moment("step", self._random(), self._state.small.capture())
        self._at_start = list(map(_digest, [*now.random.items(), *now.small.items()]))
        return now

    def _plain_pass_begins(self, is_second: bool) -> None:
        """Record the order. Before the first step, any pass may be the one that the loop uses."""
        if self._resume is not None and not self._is_back:
            if self._saved_order is None:
                self._saved_order = self._order_of_next_step(self._resume)
            if self._saved_order:
                self._generators.apply(self._saved_order)
        elif self.counted_epoch is None:  # `epochs` records it before the head of the epoch
            self._record("pass", "pass")
        self.orders = [] if is_second else [{"loader": {"torch": self._random()["torch"]}}]

    def _order_of_next_step(self, resume: RestoredLoop) -> RandomState:
        """Return the generator before that step's pass; empty: unknown, or set by the script."""
        now = self._random()["torch"]
        # Unless the next step had begun, the loop may have been about to leave its pass.
        is_known = "next" in resume.moments or self._replaced_random
        if not (is_known and self.orders) or now != resume.end.get("random", {}).get("torch"):
            return {}
        if (moment := resume.moments.get("pass")) is None:
            is_over = "next" not in resume.moments and self.keeps_own_position(self.own_steps)
            return {"torch": now} if is_over else self.orders[0].get("loader", {})
        return {"torch": moment.random.get("torch", now)} if self.counted_epoch is None else {}

    def noting_division(self, step: int) -> int:
        """Return a step's number as a `StepCount`, if the passes have a use for that."""
        passes = self.passes or self._counted
        if passes is not None and (passes is self.passes or passes.counters):
            step = StepCount(step)
            step.passes = passes
        return step

    def undo_empty_epochs(self) -> None:
        """Set back what the code around passes without batches has changed since the restore."""
        if self._resume is not None:
            info(_EMPTY_EPOCHS, always=self._should_log)
            small = self._resume.end.get("small", {})
            self._state.load_small(small, small.keys() - self._other_loaders)
            if not self._other_has_fetched:
                self.at_saved_step(self._held_back)

    def rewind_loaders(self) -> None:
        """Set back the loaders in `extra`, after a pass without batches."""
        if self._resume is not None and self._other_loaders:
            saved = self._resume.end["small"]
            moved = _changed(saved, self._state.small.capture())
            extra = self._state.others["extra"]
            # Also one that has not moved: `iter` has used up its loaded position.
            keys = [x for x in saved if x in moved or loader_hooks.can_observe(extra.get(x[1]))]
            self._state.load_small(saved, {*keys} & {*self._other_loaders})
            self._other_has_fetched = False

    def _other_loader_fetches(self) -> None:
        if not (self._is_back or self._other_has_fetched or self.own_steps or self.repeats_gap):
            self.at_saved_step(self._held_back)
            self._other_has_fetched = True

    def keep_own(self, before: Moment, position: Any) -> None:
        """Set again what the script had loaded from its own checkpoint of the restored step.

        That checkpoint may include the code after the step, such as the end of an epoch. A value
        that an earlier start had too has not come from it.

        Args:
            before: from `note_start`.
            position: that the script had given its loader; None: none.
        """
        resume = self._resume
        assert resume is not None

        def loaded(values: Any, saved: Any) -> Any:
            items = _changed(values, saved).items()
            return dict(item for item in items if _digest(item) not in self._at_start)

        random = loaded(before.random, resume.end.get("random", {}))
        if self.framework:  # its integration keeps these
            random = {kind: state for kind, state in random.items() if "loader" not in kind}
        self.own = Moment("step", random, loaded(before.small, resume.end.get("small", {})))
        self.own_steps = resume.step + 1
        self._replaced_random = "torch" in _changed(before.random, resume.end.get("random", {}))
        epoch = resume.end.get("counted_epoch") or resume.end.get("passes", 0)
        observer = self.passes or (None if self.framework else self._batches)
        restored = self._generators.capture()  # a stream may draw when it is asked for a batch
        self._ends_pass = (
            ("pass" in resume.moments and not resume.end.get("ahead"))
            or (epoch + 1) * self._state.data_length() == self.own_steps
            or (observer is not None and observer.is_saved_pass_over())
        )
        self._generators.apply({**restored, **random})
        self._state.load_small(self.own.small, self.own.small)
        self._scheduler_step = self._state.scheduler_step()
        if self.passes is not None and not loader_positions.is_within_pass(position):
            self.passes.has_left = position is not None or self._ends_pass

    def keeps_own_position(self, steps_done: int) -> bool:
        """Return whether a tie leaves the data as it is, because its next pass might be empty."""
        if self.passes is not None or self.framework:
            return False
        if length := self._state.data_length():
            return steps_done % length == 0
        return self._batches is None and isinstance(self._state.data, Iterable)

    def verify_epoch(self, step: int) -> None:
        """Raise RestoreError if this step refutes the epoch that `epochs` has derived."""
        if self._derived is not None:
            self._derived.verify(step, self.counted_epoch or 0)

    def report_conditions(self) -> None:
        """Log the obstacles to an exact resume that are known at a restore."""
        if self._resume is None or self.framework:
            return
        depth, _, is_sure = self._resume.end.get("fetches", (0, 0, True))
        if not is_sure:
            ahead = f"always fetches {depth}" if depth else "fetches no batch"
            self.report_inexact(f"the loop {ahead} ahead of its step")

    def _report_open_conditions(self, facts: ShardFacts) -> None:
        if self._resume is not None and "changes" in self._resume.end:
            self._repeat_changes(*self._resume.end["changes"])
        elif "run" in facts and facts["run"].get("changes_between_steps"):
            self.report_inexact(f"the script repeats any change of its tensors {_AFTER_STEP}")
        for condition in open_conditions(self._state, facts):
            self.report_inexact(condition)
        if self._should_log and self._has_new_rate():
            warn_once(
                "new rate",
                "the script has set the learning rate after restore(), but its scheduler may "
                "overwrite it in its next step. attach(lr_scale=..) changes the rate for good",
            )

    def _repeat_changes(self, buffers: dict[str, bytes], sums: dict[str, int]) -> None:
        """Set the buffers as the next step had them; check that the script has done the rest."""
        set_buffers(self._state, buffers)
        now = read_sums(self._state, sums) if self._restored_sums else {}
        for name in sorted(name for name in now if now[name] != sums.get(name, now[name])):
            if now[name] == self._restored_sums.get(name):
                self.report_inexact(f"it lacks the change of {name} {_AFTER_STEP}", certain=True)
            else:  # its kernels need not be deterministic
                self.report_inexact(f"{name} may get other values than it did {_AFTER_STEP}")

    def _has_new_rate(self) -> bool:
        """Return whether the rates are none of the recorded ones, while no scheduler has moved."""
        resume = self._resume
        if resume is None or not self._state.others["scheduler"]:
            return False
        end = resume.end.get("small", {})
        recorded = [end, *({**end, **moment.small} for moment in resume.moments.values())]
        now = self._state.small.capture()
        changes = [{kind for kind, _ in _changed(now, small)} - {"extra"} for small in recorded]
        return all(changes) and {"optimizer"} in changes

    def enumerate(self, loader: Iterable[Any]) -> Iterator[tuple[int, Any]]:
        """Yield each batch of a pass with its number in the whole pass."""
        outer = self._enumerated
        unbegun = self._batches if self._batches and not self._batches.begun_at else None
        batches = iter(loader)
        index = getattr(batches, "_num_yielded", None)
        for batch in batches:
            # Only now has a wrapper begun the loader's pass. It may be a loader itself.
            if index is None or (not index and unbegun and unbegun.begun_at):
                index = self._first_index()
            self._enumerated = index + 1
            yield index, batch
            index += 1
        self._enumerated = outer or 0

    def _first_index(self) -> int:
        """Return how many items the attached loader's pass has yielded before a restart."""
        if observer := self._batches:
            # A wrapper may group or drop batches, so its own count goes first.
            return observer.begun_at and (self._saved_index or observer.begun_at)
        if self._saved_index is None:
            raise RestoreError(
                "run.enumerate() cannot tell at which batch `data` continues: attach a "
                "DataLoader, or keep the index in `extra`"
            )
        return 0 if self._saved_index == self._state.data_length() else self._saved_index

    def at_saved_step(self, left_out: Collection[str] = ()) -> None:
        """Set the generators as they were at the end of the restored step, if there is one."""
        if self._resume is not None:
            saved = self._resume.end.get("random", {})
            self._generators.apply({kind: saved[kind] for kind in saved if kind not in left_out})

    def repeat_gap(self, evaluate: Callable[[], object]) -> None:
        """Run the evaluation after the restored step, unless the job had come past it."""
        resume = self._resume
        if resume is None or not resume.end.get("random"):
            return
        reached = resume.moments.get("next")
        # A run may have been closed before its evaluation, after an exception that was caught.
        if reached is not None and reached.at != "close" and resume.has_random_state:
            return
        self.at_saved_step(resume.end["random"].keys() - self._held_back.keys())
        evaluate()
        small = _changed(self._state.small.capture(), resume.end.get("small", {}))
        moment = Moment("step", self._random(), small)
        self._resume = resume._replace(
            moments={"next": moment, "pass": moment}, has_random_state=True
        )

    def _go_to_next(self, resume: RestoredLoop, at: str) -> None:
        """Set what the script had when it came to this point before the restart."""
        moment = resume.moments.get("next")
        if self._is_back or self.repeats_gap or "small" not in resume.end:
            return
        if at == "fetch" and moment is not None and moment.at == "step":
            return
        moment = None if moment is not None and moment.at == "close" else moment
        if at == "step" and not self.framework:
            random = resume.end["random"]
            now = self._random()
            unused = {kind for kind, state in self._held_back.items() if now[kind] == state}
            if moment is None:
                self.at_saved_step(random.keys() - unused)
                if self._held_back.keys() - unused:
                    self.report_inexact("the script has advanced its own generators as before")
                return
            known = [{**now, **random, **later} for later in ({}, moment.random, self.own.random)]
            drawn = (now.keys() - unused) & set(self._drawn or ())
            if any(all(now[kind] != state[kind] for state in known) for kind in drawn):
                self.report_inexact(
                    "the script has drawn other numbers from its own generator before this step "
                    "than it did at first. Draw inside `run.step()`, or pass `skips_batches=True` "
                    "to attach if the script advances that generator itself",
                    certain=True,
                )
            elif resume.has_random_state and not any(
                _changed(now, state).keys() <= unused for state in known
            ):
                self.report_inexact(
                    "the random numbers drawn before the first step did not choose its batch. "
                    "Draw the batch inside `run.step()`"
                )
        self._set(resume, moment or self.own)
        self._is_back = True

    def _go_to_next_pass(self, resume: RestoredLoop) -> None:
        moment = resume.moments.get("pass")
        if moment is None and "small" in resume.end and not self.own_steps:
            info(
                "the loop goes on with the next epoch. The code at the end of the saved one was "
                "not seen to finish, and that code does not run again"
                + ("" if self.framework else "; `for epoch in run.epochs(N)` repeats it"),
                always=self._should_log,
            )
            moment = resume.moments.get("next", Moment("pass", {}, {}))
        if moment is not None:
            self._set(resume, moment)
        self._resume = None

    def _set(self, resume: RestoredLoop, moment: Moment) -> None:
        """Set the generators, and those objects that the script has not set as it did before.

        The others may have been changed on purpose after the restore.
        """
        small = {**resume.end.get("small", {}), **moment.small}
        keys = set(moment.small)
        if self._before_head is not None:
            small = {**self._before_head, **moment.small}
            keys |= small.keys() - self._other_loaders
        elif self._state.scheduler_step() != self._scheduler_step:
            keys |= {key for key in small if key[0] != "extra"}
        self._before_head = None
        changed = _changed(small, self._state.small.capture())
        self._state.load_small(changed, keys)
        random = {**resume.end.get("random", {}), **moment.random}
        if self._other_has_fetched and not resume.moments:
            random = {kind: state for kind, state in random.items() if kind in self._held_back}
        self._generators.apply(random)
        if not self.framework and any(key[0] == "optimizer" for key in changed.keys() - keys):
            self.report_inexact(
                "the script has changed the optimizer's settings since restore() on purpose. If "
                "code at the head of an epoch ran a second time, use `for epoch in run.epochs(N)`"
            )
        self._scheduler_step = self._state.scheduler_step()

    def explain_exception(self) -> None:
        """Log what a script that fails before its first step after a restore may not expect."""
        if self.passes is not None and self.passes.gave_nothing:
            info(
                "a resumed epoch had no batch left, so the loop over the loader was empty. The "
                "code after it has to allow for that, for example with `total / max(1, batches)`",
                always=self._should_log,
            )

    def report_inexact(self, reason: str, *, certain: bool = False) -> None:
        """Refuse a resume that is `certain` to be wrong, or log on which condition it is exact.

        No change of the script would help after the loss of a rank's state, so that job goes on.
        """
        if certain and not (self._has_lost_state or self.refusal):
            self.refusal = unless_continued(f"the resume is not exact: {reason}")
        if self._should_log and not self.refusal and (certain or not self._is_resharded):
            how = "is not exact:" if certain else "is exact only if"
            warn_once(reason, f"the resume {how} {reason}")

    def epochs(self, count: int, *, was_finished: bool) -> Iterator[int]:
        """Yield the epochs from the saved one on, and set the sampler's.

        Args:
            was_finished: the restored run had ended. If it left this loop early, it does so again.
        """
        first = self.counted_epoch or 0
        self._epoch_count = count
        resume = self._resume
        is_past = False
        if resume is not None and self.own_steps and not self._is_back:
            is_past = self._leave_or_repeat_epoch(resume, count, was_finished=was_finished)
        if resume is not None and "small" in resume.end and not (self._is_back or is_past):
            self._before_head = self._state.small.capture()
        if resume is not None and was_finished and resume.end.get("epoch_count") == count:
            if first + 1 < count:
                info(
                    f"the script had left its loop in epoch {first} of {count} and closed the run, "
                    f"so no later epoch is run; set {CONTINUE_VARIABLE}=1 to go on",
                    always=self._should_log,
                )
            count = min(count, first + 1)
            if self.passes is not None:
                self.passes.is_over = True
        if self._counted is not None:
            self._counted.repeats_epoch = True
        if self.passes is not None:
            self.passes.has_epoch = True
            if self.counted_epoch is None:  # saved by a script with a loop of its own
                first = getattr(self._state.sampler, "epoch", 0) or self.passes.passes
        if resume is None and self.own_steps and not self._is_back:
            first = self._derive_epoch(count)
        for epoch in range(first + is_past, count):
            self.counted_epoch = epoch
            if self._state.sampler is not None:
                self._state.sampler.set_epoch(epoch)
            yield epoch
            if self._state.data is None and not self.framework:  # no loader shows it
                self.pass_begins()

    def _leave_or_repeat_epoch(
        self, resume: RestoredLoop, count: int, *, was_finished: bool
    ) -> bool:
        """Prepare `epochs` after a tie; return whether it goes on after the saved epoch."""
        state = self._state
        ends_pass = self._ends_pass
        if state.data is None:
            is_known = ends_pass or was_finished or "next" in resume.moments
            if count > 1 and (self.counted_epoch is None or not is_known):
                raise unknown_epoch(self.own_steps, "nothing shows whether its epoch had ended")
            if ends_pass:
                self._go_to_next_pass(resume)
            return ends_pass
        if self.passes is not None:
            # Of the code at an epoch's end, only the effect on attached objects can be undone.
            is_done = "pass" in resume.moments or was_finished
            self.passes.has_left = ends_pass and is_done
            if self.passes.has_left:
                return True
        elif (ends_pass or self.keeps_own_position(self.own_steps)) and resume.position is not None:
            if self._counted and not (ends_pass or "next" in resume.moments):
                random = self._generators.capture()
                state.data.load_state_dict(detached(resume.position))
                ends_pass = self._counted.is_saved_pass_over()
                self._generators.apply(random)
            state.data.load_state_dict(resume.position)
        if ends_pass or "next" in resume.moments:
            state.load_small(resume.end.get("small", {}), self.own.small)
            self._scheduler_step = state.scheduler_step()
            self.own = Moment("step", {}, {})
            self.at_saved_step(self._held_back)
        return False

    def _derive_epoch(self, count: int) -> int:
        """Return the epoch of the script's own checkpoint. Raises RestoreError."""
        length = self._state.data_length()
        if count <= 1:
            return int(0 < length <= self.own_steps)
        if self.passes is None or not length:
            raise unknown_epoch(self.own_steps, "`data` is no DataLoader with a length")
        self._derived = DerivedEpoch(self.own_steps, self.passes.loader, length)
        epoch = self.passes.passes = self._derived.epoch
        if epoch > count:
            raise unknown_epoch(self.own_steps, f"{count} epochs have fewer batches")
        if fabric_loaders.is_wrapped(self.passes.source):
            fabric_loaders.continue_count(self.passes.source, epoch - 1)
        return epoch


def _digest(item: tuple[object, bytes]) -> bytes:
    return hashlib.blake2b(repr(item[0]).encode() + item[1], digest_size=8).digest()


def _with_positions(small: SmallValues) -> list[tuple[str, str]]:
    return [key for key, frozen in small.items() if loader_positions.has_position(thaw(frozen))]


def _changed(now: Any, before: Any) -> Any:
    return {key: frozen for key, frozen in now.items() if frozen != before.get(key)}


class StepCount(int):
    """The number of the next step after a restore. It notes when the script divides it.

    At the end of an epoch `next_step // len(loader)` is the next epoch, and without a sampler
    nothing else shows that the loop has advanced to it.
    """

    passes: Passes | CountedPasses

    def __floordiv__(self, other: int) -> int:
        self.passes.divided = self % other
        return int(self) // other

    def __truediv__(self, other: int) -> float:
        self.passes.divided = self % other
        return int(self) / other

    def __divmod__(self, other: int) -> tuple[int, int]:
        return self // other, self % other

    def __reduce_ex__(self, _: Any) -> tuple[Any, ...]:
        return int, (int(self),)
