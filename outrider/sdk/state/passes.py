"""Track a script's epochs over its data loader, and resume in the middle of one.

A loader's position holds nothing about the loop around it. A restarted script may come to the
loader in the saved epoch, in the next one (it divides the step by the loader's length), or in the
first one again. The sampler's epoch shows which, or else the script's own counter.

`Passes` serves a script's own loop: it handles peeks and batches that were fetched ahead, and
reports what a resume changes. `OrderOnly` keeps only the sample order, for a framework's loop.
"""

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from outrider.sdk.state import fabric_loaders, loader_hooks, loader_positions, worker_generators
from outrider.sdk.state.epoch_counters import EpochCounters
from outrider.sdk.state.fetched_ahead import FetchedAhead, LoaderPosition
from outrider.sdk.state.randomness import RandomGenerators, RandomState
from outrider.sdk.state.rng_state import TorchState
from outrider.sdk.state.sample_order import Order, drawing, own_generators
from outrider.sdk.state.script_objects import script_frames
from outrider.sdk.state.stream_replay import StreamReplay, is_replayed
from outrider.sdk.state.training_state import detached

_END: Final = object()


class Loop(Protocol):
    """What the passes report to (`outrider.sdk.state.loop_state`)."""

    def fetching(self) -> None:
        """Note that the script asks for a batch."""
        ...

    def pass_repeats(self) -> None:
        """Note that the script had only peeked at the saved pass, and begins it again."""
        ...

    def pass_was_left(self) -> None:
        """Note that the script has gone on from the saved pass without a step."""
        ...

    def rewind_loaders(self) -> None:
        """Set back the other loaders, after a pass without batches."""
        ...

    def undo_empty_epochs(self) -> None:
        """Set back what the code around such passes has changed."""
        ...

    def pass_begins(self, *, in_place_of_rest: bool = False) -> None:
        """Note a new pass; `in_place_of_rest`: the script did not return to the saved one."""
        ...

    def report_inexact(self, reason: str, *, certain: bool = False) -> None:
        """Refuse a resume that is `certain` to be wrong, or log on which condition it is exact."""
        ...


class OrderOnly:
    """Observes a loader whose loop and position are a framework's: only its order is kept.

    Attributes:
        source: what the script iterates: `loader`, or the one that it counts for.
        order: of the current pass; after a restore, of the saved one.
        loop: None until the run is attached.
        fetches_ahead: the framework does, so its integration calls `note_workers`.
    """

    def __init__(self, loader: Any, generators: RandomGenerators) -> None:
        self.loader = loader
        self.source = loader_hooks.scripts_loader(loader)
        self.order: Order = {}
        self.loop: Loop | None = None
        self.fetches_ahead = False
        self.generators = generators
        worker_generators.install()
        generators.loader_generators += map(TorchState, own_generators(self.source))
        loader_hooks.observers[self.source] = self
        #: An iterator that was made before, and has drawn nothing yet if its sampler is lazy.
        self._unstarted = loader._initial_iter_for_state_dict

    def iterate(self, plain: Callable[[], Any]) -> Any:
        """Make the iterator of a new pass, or of the one whose position was loaded."""
        if (position := self.loader.next_iter_state) is not None:
            self.loader.next_iter_state = loader_positions.fitted(position, self.loader)
            return self._repeat(plain, self.loader.next_iter_state)
        if self.loop is not None:
            self.loop.pass_begins()
        return self._record(plain)

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Fetch a batch."""
        if self._unstarted:
            self._unstarted = False
            self.order["first"] = self.generators.capture()
        if "loader" not in self.order or iterator._num_yielded or self.loader.num_workers:
            batch = plain(iterator)
            if not self.fetches_ahead:
                self.note_workers(iterator)
            return batch
        before = self.generators.capture()
        batch = plain(iterator)
        after = self.generators.capture()
        self.order["batch"] = {kind: was for kind, was in before.items() if after[kind] != was}
        return batch

    def note_workers(self, iterator: Any) -> None:
        """Keep the generators of the workers as they are after the batches fetched so far."""
        if states := getattr(iterator, "worker_states", None):
            self.order = {**self.order, "workers": states}  # earlier positions keep theirs

    def _record(self, plain: Callable[[], Any]) -> Any:
        goes_on = self.loader.persistent_workers and "workers" in self.order
        self.order = {"workers": self.order["workers"]} if goes_on else {}
        self._unstarted = self.loader._initial_iter_for_state_dict
        with drawing(self.loader, self.order, self.generators, repeats=False):
            iterator = plain()
        loader_hooks.observers[iterator] = self
        return iterator

    def _repeat(self, make: Callable[[], Any], position: Any, *, had_begun: bool = True) -> Any:
        """Make the iterator of a saved position."""
        loader = self.loader
        loop = self.loop
        self._unstarted = False
        replay = (
            StreamReplay(loader, self.order, self.generators) if is_replayed(position) else None
        )
        with (
            drawing(loader, self.order, self.generators, repeats=True) as sampler,
            loader_hooks.skipping(loader, replay.fetch) if replay else contextlib.nullcontext(),
        ):
            sampler.draws_at_once = had_begun
            iterator = make()
        if loop is not None and sampler.unrecorded:
            loop.report_inexact(
                "the sampler draws another order for this epoch: call iter() after restore()",
                certain=True,
            )
        loader_hooks.observers[iterator] = self
        return iterator


class Passes(OrderOnly):
    """Observes the loader of a loop that the script has written itself.

    Attributes:
        passes: how many were trained on before the current one.
        peeks: passes that the script began and left between `restore` and its first step.
        leaves_passes: the script has left a pass before its end.
        has_epoch: the loop takes its epochs from `Run.epochs`.
        divided: the remainder, if the resumed script has divided the number of the next step.
        is_over: the script had ended its training in the saved pass, whose rest is left out.
        gave_nothing: a pass had no batch left, and no step has followed.
        has_left: by its own checkpoint, the script is past the saved pass.
        counters: of a script that may take its epoch from a checkpoint of its own.
        begun_at: the batches that the current pass had before a restart, until its first step.
        most_fetches: between the ends of two steps.
        has_early_batch: the script has fetched from the current pass before `restore`.
        why_not_exact: what the loop does that no resume can repeat; empty: nothing is known.
    """

    loop: Loop

    def __init__(self, loader: Any, sampler: Any, generators: RandomGenerators, loop: Loop) -> None:
        super().__init__(loader, generators)
        self.loop = loop
        self._sampler = sampler
        self._thread = threading.get_ident()
        self.ahead = FetchedAhead()
        self.passes = 0
        self.peeks = 0
        self._peeks_done = 0
        self._has_iterated = False
        self._has_trained = False
        self._is_peeking = False
        self.leaves_passes = False
        self.has_epoch = False
        self.divided: float | None = None
        self._has_skipped = False
        self.is_over = False
        self.gave_nothing = False
        self.has_left = False
        self.counters: EpochCounters | None = None
        self.begun_at = 0
        self.most_fetches = self._fetches = 0
        self.has_early_batch = False
        self.why_not_exact = ""
        self._trained_in_pass = False
        self._within_pass = False
        self._saved: LoaderPosition | None = None
        self._returned = False
        #: The lines of the script that have asked for the saved pass.
        self._returned_at: list[int] = []
        self._was_behind = 0
        #: The saved position, until a later pass is trained on.
        self._resumed: LoaderPosition | None = None
        #: The generators before each batch that is fetched again, and after the last of them.
        self._refetches: list[RandomState] = []
        self._outdated: Callable[[], Any] = lambda: None
        if (iterator := loader._iterator) is not None:
            loader_hooks.observers[iterator] = self
            self._outdated = weakref.ref(iterator)
            for _ in range(iterator._num_yielded):
                self.ahead.fetched(LoaderPosition(None, None, 0, {}, {}))

    def position(self, random: RandomState) -> LoaderPosition:
        """Return where the loader is."""
        position = None if self.loader._iterator is None else detached(self.loader.state_dict())
        return LoaderPosition(position, self._epoch(), self.passes, self.order, random)

    def check_step(self) -> None:
        """Report what is wrong with the pass of the step in flight."""
        if self._is_peeking:
            self.loop.report_inexact(
                "the loop trains on a pass that it had only looked at: look before restore()",
                certain=True,
            )
        if self._resumed is not None and self.passes > self._resumed.passes:
            self._check_epoch_advances(self._resumed)

    def step_ended(self) -> list[LoaderPosition]:
        """Count a step; return the positions before the batches that were fetched ahead."""
        if self.counters and not (self._trained_in_pass and self._has_trained):
            self.counters.count(self.passes)
        self.most_fetches = max(self.most_fetches, self._fetches)
        self._saved = None
        self.begun_at = self._fetches = 0
        self._trained_in_pass = self._has_trained = True
        self._is_peeking = self.gave_nothing = False
        if not self.ahead.counts:
            return []
        self.ahead.step_ended(within_pass=self._within_pass and not self._is_exhausted())
        self._within_pass = True
        return list(self.ahead.unused) if self.ahead.depth else []

    def before_restore(self) -> None:
        """Note the iterator that the script may hold, before the loader forgets it."""
        self.peeks = 0
        self._has_iterated = False
        if (iterator := self.loader._iterator) is not None:
            self._outdated = weakref.ref(iterator)

    def resume(self, saved: LoaderPosition, refetches: list[RandomState]) -> None:
        """Return to a position when the script comes to the loader."""
        self._saved = self._resumed = saved
        self._refetches = refetches
        self.passes = saved.passes
        self.order = saved.order
        self._trained_in_pass = True

    def is_saved_pass_over(self) -> bool:
        """Return whether the saved pass has no batch left. A stream is asked for its next one."""
        if (saved := self._saved) is None:
            return False
        if (length := loader_positions.length_of(self.loader)) is not None:
            return loader_positions.batches_of(saved.position) >= length
        iterator = self._rebuild(saved._replace(position=detached(saved.position)))
        del loader_hooks.observers[iterator]
        is_over = next(iterator, _END) is _END
        self.loader.load_state_dict(saved.position)
        self._returned = False
        return is_over

    def iterate(self, plain: Callable[[], Any]) -> Any:
        """Make the iterator of the saved pass, or of a new one."""
        saved = self._saved
        lines = [] if saved is None else [frame.f_lineno for frame in script_frames()]
        has_returned = saved is not None and self._returned
        # A look at the data is in other lines than the loop, which a shorter loader may have ended.
        goes_on = has_returned and lines == self._returned_at and self._peeks_done > self.peeks
        self._returned_at = lines
        if self.counters and not self.has_epoch:
            if goes_on or (has_returned and self._is_exhausted()):
                self.counters.count(self.passes)  # the saved pass had no batch left for a step
            self.counters.read()
        self._within_pass = self.has_early_batch = False
        was_left = self.loader._iterator is not None and not self._is_exhausted()
        if was_left:
            self.ahead.dropped()
            self._fetches = 0
        if goes_on:
            self.loop.pass_was_left()
            saved = None
        if saved is not None and (not self._returned or was_left):  # it may only have peeked
            if self._returned:
                self.loop.pass_repeats()
            self._is_peeking = False
            iterator = self._return_to(saved)
            if self._peeks_done < self.peeks and (
                self._is_at_end() or loader_positions.length_of(self.loader) is None
            ):
                return self._peek(plain)
            self._peeks_done += 1
            if iterator is not None:
                return iterator
            self.loop.pass_begins(in_place_of_rest=True)
        else:
            if was_left and self._has_iterated and not self._trained_in_pass:
                self.peeks += not self._has_trained
            self._has_iterated = True
            self.leaves_passes |= was_left and self._trained_in_pass and not self._is_at_end()
            self.loop.pass_begins()
        self._saved = None
        self.passes += self._trained_in_pass
        self._trained_in_pass = False
        iterator = self._record(plain)
        self.begun_at = iterator._num_yielded  # the script may have loaded a position
        return iterator

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Fetch a batch."""
        if self.has_early_batch:
            self.why_not_exact = "the loop began its pass before restore(): call restore() first"
        if iterator is self._outdated() and iterator is not self.loader._iterator:
            iterator = self._replacement_for(iterator)
        if threading.get_ident() != self._thread:
            self.ahead.give_up()
            self.why_not_exact = (
                "another thread fetches from `data`, so its position is ahead of the steps: "
                "prefetch with the loader's `num_workers`"
            )
            return plain(iterator)
        if len(self._refetches) > 1:
            self.generators.apply(self._refetches.pop(0))
        else:
            self.loop.fetching()
        position = self.position(self.generators.capture()) if self.ahead.counts else None
        try:
            batch = super().fetch(iterator, plain)
        finally:
            if len(self._refetches) == 1:
                self.generators.apply(self._refetches.pop())
            self._fetches += 1
            # Without the SDK, this is how a loop over a plain loader returns to its place.
            is_unusual = self.source is not self.loader and self._fetches > self.most_fetches > 0
            if (
                is_unusual
                and self.begun_at
                and (self._fetches > self.begun_at or iterator._finished)
            ):
                self.why_not_exact = (
                    "the loop skips the finished batches of its epoch, and so does the SDK: remove "
                    "that code, or pass `skips_batches=True` to attach"
                )
        if position is not None:
            self.ahead.fetched(position)
        return batch

    def _check_epoch_advances(self, saved: LoaderPosition) -> None:
        """Report if the pass after the saved one has an epoch that was trained on before."""
        self._resumed = None
        epoch = self._epoch()
        if saved.epoch and saved.passes and epoch is not None and epoch <= saved.epoch:
            self.loop.report_inexact(
                f"after epoch {saved.epoch} the script gives the sampler epoch {epoch}, so an "
                "order of the data repeats: count on from `sampler.epoch` after restore()",
                certain=True,
            )

    def _peek(self, plain: Callable[[], Any]) -> Any:
        """Return a whole pass for a look at its first batch: the saved one has none left."""
        self._peeks_done += 1
        self._returned = False
        self._is_peeking = True
        self.loader._iterator = None
        return plain()

    def _replacement_for(self, outdated: Any) -> Any:
        """Return the iterator to use where the script holds one from before the restore."""
        if self._saved is not None and not self._returned:
            self._rebuild(self._saved)
            if outdated._num_yielded:  # or has loaded a position
                self.loop.report_inexact("the script has fetched no batch before restore()")
        return self.loader._iterator or outdated

    def _continue_epochs_of_fabric(self, saved_epoch: int) -> None:
        """Correct the epoch that Fabric has set, unless the script repeats the earlier ones."""
        if self.has_epoch or not fabric_loaders.loop_begins_at_zero():
            epoch = saved_epoch + (self.has_left or (self.divided == 0 and not self.has_epoch))
            self._sampler.set_epoch(epoch)
            fabric_loaders.continue_count(self.source, epoch)

    def _return_to(self, saved: LoaderPosition) -> Any:
        """Return an iterator for the script's epoch; None: that is a later one than was saved."""
        if saved.epoch is not None and fabric_loaders.is_wrapped(self.source):
            self._continue_epochs_of_fabric(saved.epoch)
        epoch = self._epoch()
        shift = 0 if epoch is None or saved.epoch is None else epoch - saved.epoch
        behind = -shift
        if self.counters and not (shift or saved.epoch) and self._peeks_done >= self.peeks:
            counted = self.counters.current()
            behind = 0 if counted is None else saved.passes - counted
        if behind > 0 and self.divided is None and behind != self._was_behind:
            self._was_behind = behind
            self._has_skipped = self.gave_nothing = True
            return self._empty_pass()
        if self._has_skipped:
            self._has_skipped = False
            self.loop.rewind_loaders()  # `zip` may have ended before it came to the empty pass
            self.loop.undo_empty_epochs()
        random = self.generators.capture()
        iterator = self._rebuild(saved)
        is_later = shift > 0 or (self.divided == 0 and self._is_at_end())
        if self.has_left or (is_later and not self.has_epoch):
            del loader_hooks.observers[iterator]
            next(iterator, None)  # a sampler applies its loaded state when it is first asked
            if self.has_left:
                self.generators.apply(random)
            self._refetches = []
            self.ahead.dropped()
            return None
        self.gave_nothing = self.is_over or self._is_at_end()
        if self.is_over and not self._is_at_end():
            self.is_over = False
            return iter(())
        if shift:
            self.loop.report_inexact(
                f"the sampler's epoch is {epoch}, and was {saved.epoch}: use `run.epochs(N)`",
                certain=True,
            )
        elif self.leaves_passes:
            self.loop.report_inexact(
                "the loop counts the batches that this epoch had before the restart"
            )
        return iterator

    def _empty_pass(self) -> Iterator[Any]:
        self.loop.rewind_loaders()  # only now has `zip` fetched from those that come before
        yield from ()

    def _rebuild(self, saved: LoaderPosition) -> Any:
        def make() -> Any:
            loader.load_state_dict(saved.position)
            loader.state_dict()  # makes the iterator, also one of a pass that has ended
            loader._initial_iter_for_state_dict = False
            return loader._iterator

        loader = self.loader
        self._returned = True
        self.order = saved.order
        self.ahead.dropped()
        had_begun = saved.position.get("_num_yielded") != 0
        iterator = self._repeat(make, saved.position, had_begun=had_begun)
        self.begun_at = 0 if self._is_at_end() else iterator._num_yielded
        self.generators.apply(
            {kind: state for kind, state in saved.random.items() if "loader" in kind}
        )
        return iterator

    def _epoch(self) -> int | None:
        return getattr(self._sampler, "epoch", None)

    def _is_exhausted(self) -> bool:
        return bool(getattr(self.loader._iterator, "_finished", False))

    def _is_at_end(self) -> bool:
        if (iterator := self.loader._iterator) is None:
            return False
        length = loader_positions.length_of(self.loader)
        is_last = self.divided == 0 if length is None else iterator._num_yielded >= length
        return self._is_exhausted() or is_last
