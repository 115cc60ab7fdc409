"""Count the batches of a stateful data loader other than torchdata's, such as litdata's.

Restored after its last batch, one such loader yields nothing, and another begins its next pass at
once. `Run.epochs` repeats the saved epoch, so the second kind would train one epoch too many.
"""

import functools
import inspect
import itertools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final

from outrider.sdk.state.epoch_counters import EpochCounters
from outrider.sdk.state.loader_positions import length_of
from outrider.sdk.state.passes import Loop
from outrider.sdk.state.training_state import detached
from outrider.sdk.torch_patches import Function

_END: Final = object()
#: By loader, and by iterator.
_observers: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()


class CountedPasses:
    """Observes a loader whose `__iter__` is a generator function.

    Args:
        loop: learns of the earlier passes that are run without batches.

    Attributes:
        passes, counters, divided: as in `Passes`.
        batches: that the current pass has yielded, also before a restart.
        begun_at: how many of those came before the restart.
        repeats_epoch: the loop takes its epochs from `Run.epochs`.
    """

    def __init__(self, loader: Any, loop: Loop) -> None:
        self._loader = loader
        self._loop = loop
        self.passes = self._was_behind = 0
        self.counters: EpochCounters | None = None
        self.divided: float | None = None
        self._trained_in_pass = self._is_counted = self._is_open = False
        self.batches = self.begun_at = 0
        self.repeats_epoch = False
        self._saved: Any = None
        _observers[loader] = self
        kind: Any = type(loader)  # Accelerate's loaders claim another `__class__`
        _install(kind)

    @staticmethod
    def can_observe(loader: Any) -> bool:
        """Return whether a generator around the loader's own changes nothing for the script."""
        return _can_patch(loader, "__iter__") and inspect.isgeneratorfunction(type(loader).__iter__)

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
        is_over = _is_empty(iter(self._loader))
        self.counters = counters
        if is_over:
            return True
        self._loader.load_state_dict(position)
        self.resume(position, count)
        return False

    def close(self) -> None:
        """Leave the loader alone from now on."""
        for key in [key for key, observer in _observers.items() if observer is self]:
            del _observers[key]

    def iterate(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield the batches of a pass."""
        if self._begin(lambda: batches):
            yield from self._counting(batches)

    def _counting(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            self.batches += 1
            yield batch
        self._is_open = False

    def _begin(self, make: Callable[[], Iterator[Any]]) -> bool:
        """Begin a pass; return False if all its batches were trained on before the restart."""
        saved = self._saved
        counted = None
        if self.counters and not self.repeats_epoch:
            self.counters.read()
            counted = self.counters.current() if self.divided is None else None
        if saved is not None and counted is not None:
            if 0 < self.passes - counted != self._was_behind:
                self._was_behind = self.passes - counted
                self._loop.rewind_loaders()
                return False
            if self._was_behind:
                self._loop.undo_empty_epochs()
        self._saved = None
        self._is_counted = False
        if saved is None:
            self.batches = 0
            self.passes += self._trained_in_pass
            self._trained_in_pass = False
        elif self._is_at_end():
            self.batches = 0
            if self.repeats_epoch or counted == self.passes:
                if not _is_empty(make()):  # the next epoch's, which the script sets up
                    self._loader.load_state_dict(saved)
                return False
            self.passes += 1
            self._trained_in_pass = False
        self.begun_at = self.batches
        self._is_open = True
        return True

    def _is_at_end(self) -> bool:
        return 0 < (length_of(self._loader) or 0) <= self.batches


class IteratorPasses(CountedPasses):
    """Observes a loader whose `__iter__` returns an iterator, only to leave out finished passes.

    The script may use that object in other ways, so only built-in ones are wrapped.
    """

    def __init__(self, loader: Any, loop: Loop) -> None:
        super().__init__(loader, loop)
        self._length = length_of(loader)
        if _can_patch(loader, "__next__"):
            kind: Any = type(loader)
            _install_next(kind)

    @staticmethod
    def can_observe(loader: Any) -> bool:
        """Return whether the loader's passes can be seen."""
        return _can_patch(loader, "__iter__")

    def iterator(self, make: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the iterator of a pass."""
        # `for batch in iter(loader)` asks a loader that is its own iterator twice.
        if not (self._is_open and self.batches == self.begun_at):
            if self._is_open and self._is_counted:
                self.counters = None  # a loop that leaves its passes may not expect an empty one
            if not self._begin(make):
                return iter(())
        batches = make()
        kind: Any = type(batches)
        if _can_patch(batches, "__next__"):
            _observers[batches] = self
            _install_next(kind)
        elif inspect.isgenerator(batches):
            return self._counting(batches)
        elif kind.__module__ in ("builtins", "itertools"):  # these go on after an exception
            return map(self.fetch, itertools.repeat(batches.__next__))
        return batches

    def fetch(self, plain: Callable[[], Any]) -> Any:
        """Return the next batch."""
        self._saved = None  # the script may call `next` without `iter`
        was_open, self._is_open = self._is_open, False  # it stays so after `StopIteration`
        batch = plain()
        self._is_open = was_open
        self.batches += 1
        return batch

    def _is_at_end(self) -> bool:
        # The length of some loaders is that of the rest of their pass.
        return 0 < self.batches == self._length == length_of(self._loader)


def _is_empty(batches: Iterator[Any]) -> bool:
    is_empty = next(batches, _END) is _END
    if inspect.isgenerator(batches):
        batches.close()
    return is_empty


def _can_patch(value: Any, method: str) -> bool:
    kind: Any = type(value)
    return (
        inspect.isfunction(getattr(kind, method, None))
        and kind.__hash__ is object.__hash__
        and hasattr(value, "__weakref__")
    )


@functools.cache
def _install(kind: Any) -> None:
    """Replace the method in the class, so that the script's own object stays as it is."""
    plain: Callable[[Any], Iterator[Any]] = kind.__iter__

    @functools.wraps(plain)
    def iterate(loader: Any) -> Iterator[Any]:
        observer = _observers.get(loader) if type(loader) is kind else None  # not a subclass
        yield from plain(loader) if observer is None else observer.iterate(plain(loader))

    is_generator = inspect.isgeneratorfunction(plain)
    kind.__iter__ = iterate if is_generator else _observed(kind, plain, IteratorPasses.iterator)


@functools.cache
def _install_next(kind: Any) -> None:
    """Replace the method where it is defined, so that a later patch there still runs."""
    owner = next(base for base in kind.__mro__ if "__next__" in vars(base))
    owner.__next__ = _observed(kind, owner.__next__, IteratorPasses.fetch)


def _observed(kind: Any, plain: Function, method: Function) -> Function:
    @functools.wraps(plain)
    def call(value: Any, *arguments: Any, **named: Any) -> Any:
        bound = functools.partial(plain, value, *arguments, **named)
        observer = _observers.get(value) if type(value) is kind else None
        return bound() if observer is None else method(observer, bound)

    return call
