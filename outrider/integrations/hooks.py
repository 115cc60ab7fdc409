"""Find the steps of a training loop that has no callbacks, from the calls that it makes."""

import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from outrider.base.errors import OutriderError
from outrider.sdk.log import warn_once
from outrider.sdk.run import Run


def call_after(target: Any, method: str, hook: Callable[..., None]) -> None:
    """Call `hook` after a method of one object, with the result and the positional arguments."""
    plain = getattr(target, method)

    @functools.wraps(plain)
    def hooked(*args: Any, **kwargs: Any) -> Any:
        result = plain(*args, **kwargs)
        _call_hook(method, hook, result, *args)
        return result

    setattr(target, method, hooked)


def call_before(target: Any, method: str, hook: Callable[[], None]) -> None:
    """Call `hook` before a method of one object."""
    plain = getattr(target, method)

    @functools.wraps(plain)
    def hooked(*args: Any, **kwargs: Any) -> Any:
        _call_hook(method, hook)
        return plain(*args, **kwargs)

    setattr(target, method, hooked)


def _call_hook(method: str, hook: Callable[..., None], *args: Any) -> None:
    try:
        hook(*args)
    except OutriderError:  # a refusal
        raise
    except Exception as error:  # monitoring must not stop the training
        warn_once(method, f"error in monitoring of {method}, training continues: {error!r}")


def with_seed(options: Mapping[str, Any], seed: int) -> Mapping[str, Any]:
    """Return the options of `attach`, with the framework's seed where they ask for reseeding."""
    return {"seed": seed, **options} if options.get("reseed") else options


class LoopSteps:
    """A step begins with the first forward pass in training mode, and ends after the update.

    Args:
        run: of this rank.
        models: whose forward passes are watched.
        schedulers: and other objects whose `step` the loop calls after each update; the step ends
            with the last of them.
    """

    def __init__(self, run: Run, models: Iterable[Any], schedulers: Iterable[Any] = ()) -> None:
        self._run = run
        self._is_open = False
        self._schedulers = {id(scheduler): scheduler for scheduler in schedulers}
        #: Those that were not called yet since the update.
        self._awaited: set[int] = set()
        for model in models:
            model.register_forward_pre_hook(torch.compiler.disable(self._before_forward))
        for key, scheduler in self._schedulers.items():
            call_after(scheduler, "step", functools.partial(self._after_scheduler, key))

    def report_loss(self, _: Any, loss: Any = None, *__: Any) -> None:
        """Report the argument of a `backward` method, unless that would wait for a device."""
        if getattr(loss, "is_cpu", False):
            self._run.report(loss=loss)

    def updated(self, *, skipped: bool = False) -> None:
        """Note that the optimizer has run; `skipped`: without effect, so no scheduler follows."""
        self._awaited = set() if skipped else set(self._schedulers)
        if not self._awaited:
            self._end()

    def moves_on(self) -> None:
        """End a step that waits for a scheduler in vain; call it before the data moves on.

        The loop calls that scheduler at other times, such as once an epoch. Steps no longer wait
        for it, and what it changes between two of them is recorded by
        `outrider.sdk.state.loop_state`.
        """
        if self._awaited:
            for key in self._awaited:
                del self._schedulers[key]
            self._awaited = set()
            self._end()

    def _before_forward(self, model: Any, _: Any) -> None:
        if not (model.training and torch.is_grad_enabled()):
            if not self._is_open:
                self._run.phase("eval")
            return
        if self._awaited:  # the data has moved on, so the state of that step is gone
            self._run.copier.stop("the scheduler is not called after each step of the optimizer")
            self._schedulers = {}
            self.updated()
        self._begin()

    def _after_scheduler(self, key: int, *_: Any) -> None:
        if key in self._awaited:
            self._awaited.remove(key)
            if not self._awaited:
                self._end()

    def _begin(self) -> None:
        if not self._is_open:
            self._is_open = True
            self._run.step().__enter__()

    def _end(self) -> None:
        self._begin()  # the loop may have called `forward` directly
        self._run.step().__exit__(None, None, None)
        self._is_open = False
