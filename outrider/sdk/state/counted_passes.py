"""Count the batches of a stateful data loader other than torchdata's, such as litdata's.

Restored after its last batch, one such loader yields nothing, and another begins its next pass at
once. `Run.epochs` repeats the saved epoch, so the second kind would train one epoch too many.
"""

import contextlib
import functools
import inspect
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final

from outrider.sdk.state.epoch_counters import EpochCounters
from outrider.sdk.state.loader_positions import length_of
from outrider.sdk.state.training_state import detached

_END: Final = object()
_observers: weakref.WeakKeyDictionary[Any, "CountedPasses"] = weakref.WeakKeyDictionary()


class CountedPasses:
    """Observes a loader whose `__iter__` is a generator function.

    Args:
        after_skips: called at the saved pass, if earlier ones were run without batches.

    Attributes:
        passes, counters, divided: as in `Passes`.
        batches: that the current pass has yielded, also before a restart.
        begun_at: how many of those came before the restart.
        repeats_epoch: the loop takes its epochs from `Run.epochs`.
    """

    def __init__(self, loader: Any, after_skips: Callable[[], None]) -> None:
        self._loader = loader
        self._after_skips = after_skips
        self.passes = self._was_behind = 0
        self.counters: EpochCounters | None = None
        self.divided: float | None = None
        self._trained_in_pass = self._is_counted = False
        self.batches = self.begun_at = 0
        self.repeats_epoch = False
        self._saved: Any = None
        _observers[loader] = self
        kind: Any = type(loader)  # Accelerate's loaders claim another `__class__`
        _install(kind)

    @staticmethod
    def can_observe(loader: Any) -> bool:
        """Return whether a generator around the loader's own changes nothing for the script."""
        kind: Any = type(loader)
        return (
            inspect.isgeneratorfunction(getattr(kind, "__iter__", None))
            and kind.__hash__ is object.__hash__
            and hasattr(loader, "__weakref__")
        )

    def resume(self, position: Any, batches: int) -> None:
        """Note the position that was loaded, and the batches of its pass."""
        self._saved = position
        self.batches = batches
        self._trained_in_pass = True

    def step_ended(self) -> None:
        """Note that the current pass is trained on."""
        if self.counters and not self._is_counted:
            self.counters.count(self.passes)
        self._trained_in_pass = self._is_counted = True

    def is_saved_pass_over(self) -> bool:
        """Return whether the saved pass has no batch left; a stream is then left at its end."""
        saved = self._saved
        count = self.batches
        if saved is None or length_of(self._loader) is not None:
            return self._is_at_end()
        position = detached(saved)
        counters, self.counters = self.counters, None  # this is no pass of the script
        with contextlib.closing(iter(self._loader)) as batches:
            is_over = next(batches, _END) is _END
        self.counters = counters
        if is_over:
            return True
        self._loader.load_state_dict(position)
        self.resume(position, count)
        return False

    def close(self) -> None:
        """Leave the loader alone from now on."""
        _observers.pop(self._loader, None)

    def iterate(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of a pass."""
        saved = self._saved
        counted = None
        if self.counters and not self.repeats_epoch:
            self.counters.read()
            counted = self.counters.current() if self.divided is None else None
        if saved is not None and counted is not None:
            if 0 < self.passes - counted != self._was_behind:
                self._was_behind = self.passes - counted
                return
            if self._was_behind:
                self._after_skips()
        self._saved = None
        self._is_counted = False
        if saved is None:
            self.batches = 0
            self.passes += self._trained_in_pass
            self._trained_in_pass = False
        elif self._is_at_end():
            self.batches = 0
            if self.repeats_epoch or counted == self.passes:
                if next(batches, _END) is not _END:  # the next epoch's, which the script sets up
                    batches.close()  # type: ignore[attr-defined]
                    self._loader.load_state_dict(saved)
                return
            self.passes += 1
            self._trained_in_pass = False
        self.begun_at = self.batches
        for batch in batches:
            self.batches += 1
            yield batch

    def _is_at_end(self) -> bool:
        return 0 < (length_of(self._loader) or 0) <= self.batches


@functools.cache
def _install(kind: Any) -> None:
    """Replace the method in the class, so that the script's own object stays as it is."""
    plain: Callable[[Any], Iterator[Any]] = kind.__iter__

    @functools.wraps(plain)
    def iterate(loader: Any) -> Iterator[Any]:
        observer = _observers.get(loader) if type(loader) is kind else None  # not a subclass
        yield from plain(loader) if observer is None else observer.iterate(plain(loader))

    kind.__iter__ = iterate
