"""Watch and save a training loop that uses Accelerate, and continue at its last step.

For an exact resume it also saves the epoch and position of prepared data loaders, the RNG state of
the batch that they prefetch, and the objects that save hooks use.
"""

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from fractions import Fraction
from typing import Any

from accelerate.utils import send_to_device

import outrider
from outrider.integrations.hooks import LoopSteps, call_after, call_before
from outrider.sdk.run import Run
from outrider.sdk.state import loader_hooks, loader_positions
from outrider.sdk.state.counted_loader import counted
from outrider.sdk.state.counted_passes import CountedPasses
from outrider.sdk.state.epoch_counters import EpochCounters
from outrider.sdk.state.frozen import freeze_plain, thaw
from outrider.sdk.state.loop_state import LoopState, StepCount
from outrider.sdk.state.passes import OrderOnly
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, FrameworkExtra
from outrider.sdk.state.randomness import LoaderState, RandomGenerators
from outrider.sdk.state.rng_state import TorchState
from outrider.sdk.state.sample_order import own_generators
from outrider.sdk.state.stamp import tensors_in
from outrider.sdk.state.training_state import detached


def attach(accelerator: Any, *, data: Any = None, steps_done: int = 0, **options: Any) -> Run:
    """Attach Outrider to all that an Accelerator has prepared, and load the last saved step.

        run = attach(accelerator, data=loader, save_every_steps=500)
        for epoch in range(loader.iteration, epochs): ..

    Args:
        accelerator: after `prepare`, and after `load_state` if the script calls that.
        data: the prepared loader of the training data.
        steps_done: optimizer steps in the state that the script has loaded.
        options: as `outrider.attach` takes them, except model, optimizer and scheduler.

    Raises:
        RestoreError: see `Run.restore`.
    """
    inner = getattr(data, "base_dataloader", None)
    is_stateful = getattr(data, "use_stateful_dataloader", False)
    if not options.get("skips_batches"):
        inner = counted(inner)
    has_position = is_stateful or loader_hooks.can_observe(inner)
    if inner is not None:  # without a position, its `state_dict` fails
        loader = _Loader(data, inner, accelerator.num_processes) if has_position else inner
    of_hooks = _objects_of_hooks(accelerator)
    objects = {str(index): custom for index, custom in enumerate(accelerator._custom_objects)}
    objects |= {FRAMEWORK_PREFIX + name: _OnItsDevice(state) for name, state in of_hooks.items()}
    extra = FrameworkExtra(objects, options.pop("extra", None))
    run: Run = outrider.attach(
        model=accelerator._models,
        optimizer=accelerator._optimizers,
        scheduler=accelerator._schedulers,
        scaler=accelerator.scaler,
        extra=extra,
        data=data if inner is None else loader,
        **options,
    )
    run.loop.framework = True
    if accelerator.distributed_type.name.startswith("MULTI_"):
        run.note_ddp()
    run.unsaved.covered += of_hooks.values()
    prefetch = None
    if loader_hooks.can_observe(inner) and run.place.root and not run.not_saved:
        prefetch = _Prefetch(inner, run.loop.generators)
        run.loop.observe(prefetch)
        call_before(data, _fetch_method(data), prefetch.fetches_next)
        if not options.get("skips_batches"):
            run.loop.follow(_Epochs(data, loader, prefetch, run.loop))
            run.unsaved.loader = inner
    if has_position:
        others = _OtherLoaders(accelerator._dataloaders, data)
        run.loop.generators.loader_generators += others.states()
    if prefetch is not None:
        run.loop.generators.loader_generators.append(prefetch)
    run.resume(steps_done)
    if prefetch is not None and run.restored_from:
        prefetch.repeat_next()
    if prefetch is not None and not is_stateful:
        run.refusals.counted = inner
    each_step = accelerator._schedulers if accelerator.step_scheduler_with_optimizer else []
    if hasattr(data, "base_dataloader"):  # which shows that the loop has continued without a call
        each_step = [*each_step, *(hook for hook in of_hooks.values() if hasattr(hook, "step"))]
    steps = LoopSteps(run, accelerator._models, each_step)

    def after_step(*_: Any) -> None:
        if accelerator.sync_gradients:  # else gradients are being accumulated
            steps.updated()

    if hasattr(data, "base_dataloader"):
        # Of a loader that rank 0 reads for all, the other ranks call only `_fetch_batches`.
        for method in ("_update_state_dict", "_fetch_batches", "end"):
            if hasattr(data, method):
                call_before(data, method, steps.moves_on)
    call_after(accelerator, "backward", steps.report_loss)
    for optimizer in accelerator._optimizers[-1:]:
        call_after(optimizer, "step", after_step)
    return run


def _fetch_method(loader: Any) -> str:
    """Return what a prepared loader calls as it fetches ahead; rank 0 may fetch for all ranks."""
    return "_fetch_batches" if hasattr(loader, "_fetch_batches") else "_update_state_dict"


def _objects_of_hooks(accelerator: Any) -> dict[str, Any]:
    """Return by name the objects with a `state_dict` that checkpoint hooks use, such as an average.

    Modules are left out: a hook also writes those that never change, and one that does is refused
    (`outrider.sdk.state.unsaved_state`).
    """
    prepared = [*accelerator._optimizers, *accelerator._schedulers, *accelerator._dataloaders]
    known = {id(item) for item in (*prepared, *accelerator._custom_objects)}
    found = {}
    for hook in filter(inspect.isfunction, accelerator._save_model_state_pre_hook.values()):
        used = {name: hook.__globals__.get(name) for name in hook.__code__.co_names}
        for name, cell in zip(hook.__code__.co_freevars, hook.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # a variable that was never assigned
                used[name] = cell.cell_contents
        for name, value in used.items():
            kind = type(value)
            is_stateful = hasattr(kind, "state_dict") and hasattr(kind, "load_state_dict")
            if is_stateful and id(value) not in known and not hasattr(kind, "named_parameters"):
                found[name] = value
    return found


class _OnItsDevice:
    """Loads a saved state onto the device that an object uses, as the hook for loading would."""

    def __init__(self, holder: Any) -> None:
        self._holder = holder

    def state_dict(self) -> Any:
        """Return the object's state."""
        return self._holder.state_dict()

    def load_state_dict(self, state: Any) -> None:
        """Set the object's state."""
        live = tensors_in([self._holder.state_dict()])
        self._holder.load_state_dict(send_to_device(state, live[0].device) if live else state)


class _Loader:
    """Position of a prepared loader, and its epoch, which Accelerate does not save.

    Args:
        inner: its `base_dataloader`, or what counts the batches of that.
    """

    def __init__(self, loader: Any, inner: Any, ranks: int) -> None:
        self._loader = loader
        self._inner = inner
        self._is_counted = inner is not loader.base_dataloader
        #: Of a counted loader, before the batch that was fetched ahead.
        self._position: Any = None
        #: Samples in a batch of one rank; None: a batch sampler decides that.
        self._batch: int | None = None
        with contextlib.suppress(AttributeError, TypeError):
            self._batch = loader.total_batch_size // ranks
        #: The epoch whose last batch was fetched; Accelerate counts on when the script's loop ends.
        self._epoch: int = loader.iteration
        call_after(loader, "_update_state_dict", self._note_epoch)
        if self._is_counted:
            call_before(loader, _fetch_method(loader), self._note_position)

    def __len__(self) -> int:
        return len(self._loader)

    def state_dict(self) -> Mapping[str, Any]:
        """Return epoch and position of the next batch."""
        loader = self._loader
        if loader.end_of_dataloader:
            return {"epoch": self._epoch + 1}
        position = self._position if self._is_counted else loader.state_dict()
        return {"epoch": loader.iteration, "position": position, "batch": self._batch}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with that batch."""
        self._loader.set_epoch(state["epoch"])
        if position := state.get("position"):
            if self._batch and (before := state.get("batch")) not in (None, self._batch):
                position = loader_positions.rebatched(position, Fraction(before, self._batch))
            self._inner.load_state_dict(position)
        elif loader_hooks.can_observe(inner := self._inner):
            inner.next_iter_state = None  # of the script's own, older checkpoint
            if self._is_counted:
                inner.load_state_dict({})
                if inner.persistent_workers:  # a later pass draws no seed for them
                    inner.state_dict()
            _leave_first_iterator(inner)
        else:
            self._loader.load_state_dict({})  # drops the iterator of the first epoch

    def _note_epoch(self, _: None) -> None:
        self._epoch = self._loader.iteration

    def _note_position(self) -> None:
        if self._inner._iterator is not None:
            self._position = self._inner.state_dict()


class _Epochs(CountedPasses):
    """Leaves out the finished epochs for a loop that begins with an earlier one than was saved."""

    counters: EpochCounters
    _loop: LoopState

    def __init__(self, loader: Any, state: _Loader, prefetch: _Prefetch, loop: LoopState) -> None:
        super().__init__(loader, loop)
        self.counters = EpochCounters(includes_first=True)
        self._state = state
        self._prefetch = prefetch
        self._has_looked = False

    def resume(self, position: Any, batches: int) -> None:
        """Note the position that was loaded."""
        self._saved = detached(position)
        self._loader.iteration = _EpochCount(position["epoch"])
        self._loader.iteration.passes = self

    def step_ended(self) -> None:
        """Note that the current pass is trained on."""
        super().step_ended()
        self._saved = None

    def is_saved_pass_over(self) -> bool:
        """Return False: after its last batch, the position is that of the next pass."""
        return False

    def _begin(self, make: Callable[[], Iterator[Any]]) -> bool:
        self.counters.read()
        if (saved := self._saved) is not None:
            epoch = self._loader.iteration = saved["epoch"]
            if self._has_looked:  # the last pass was left without a step
                self._state.load_state_dict(detached(saved))
                self._loop.undo_empty_epochs()
                self._prefetch.repeat_next()
            counted = self.counters.current(epoch) if self.divided is None else None
            self._has_looked = counted is None or not 0 < epoch - counted != self._was_behind
            if counted is not None and not self._has_looked:
                self._was_behind = epoch - counted
                if self._was_behind == 1 and "position" not in saved:
                    self._loop.undo_empty_epochs()  # the saved epoch's end runs next
                self._loop.rewind_loaders()
                return False
            if self._was_behind and "position" in saved:
                self._loop.undo_empty_epochs()
            elif self._was_behind:
                self._loop.repeat_gap(lambda: None)
        self.passes = self._loader.iteration
        self._is_counted = False
        return True


class _EpochCount(StepCount):
    """The restored epoch. A loop over `range(epochs - loader.iteration)` repeats none."""

    def __rsub__(self, other: int) -> int:
        self.passes.divided = 0
        return other - int(self)


class _Prefetch(OrderOnly):
    """Keeps the random numbers of the batch that Accelerate has fetched ahead of the step.

    A resumed job fetches that batch again, and the data set's augmentations must draw the same.
    This state is recorded and set together with the generators.
    """

    def __init__(self, loader: Any, generators: RandomGenerators) -> None:
        super().__init__(loader, generators)
        self.fetches_ahead = True
        #: The generators that the last fetch has drawn from, as they were before it.
        self._drawn = b""
        self._repeated = b""

    def frozen(self) -> bytes:
        """Return the state."""
        return self._drawn

    def load(self, frozen: bytes) -> None:
        """Set what `frozen` has returned."""
        self._drawn = frozen

    def fetches_next(self) -> None:
        """Note that the batch after that of the next step is fetched now."""
        self.note_workers(self.loader._iterator)

    def repeat_next(self) -> None:
        """Let the next fetch draw as the saved one did, if the saved pass continues."""
        if self.loader.next_iter_state is not None:
            self._repeated = self._drawn

    def fetch(self, iterator: Any, plain: Callable[[Any], Any]) -> Any:
        """Fetch a batch."""
        generators = self.generators
        if self.loader.num_workers or generators.reseeds:
            return super().fetch(iterator, plain)
        before = generators.capture()
        if self._repeated:
            saved = thaw(self._repeated)
            self._repeated = b""
            generators.apply(saved)
            batch = super().fetch(iterator, plain)
            generators.apply({kind: before[kind] for kind in saved.keys() & before.keys()})
            return batch
        batch = super().fetch(iterator, plain)
        after = generators.capture()
        drawn = {kind: state for kind, state in before.items() if after[kind] != state}
        drawn = {kind: state for kind, state in drawn.items() if "loader" not in kind}
        self._drawn = freeze_plain(drawn) if drawn else b""
        return batch


class _OtherLoaders:
    """What decides the random numbers of the prepared loaders other than the training's.

    `prepare` makes the first iterator of a stateful loader, and draws its seed. Each later pass
    draws one from the global generator when it begins, which moves the training's next order. That
    happens between two steps, so this state is recorded and set together with the generators.

    Args:
        prepared: the Accelerator's list, to which it adds loaders that are prepared later.
        training: the loader whose position is saved.
    """

    def __init__(self, prepared: Sequence[Any], training: Any) -> None:
        self._prepared = prepared
        self._training = training

    def states(self) -> list[LoaderState]:
        """Return all that is to be recorded: this object, and the loaders' own generators."""
        found = (
            generator
            for loader in self._loaders()
            for generator in own_generators(loader.base_dataloader)
        )
        return [self, *map(TorchState, found)]

    def frozen(self) -> bytes:
        """Return of each loader its epoch, and whether it has begun a pass."""
        return freeze_plain(
            [
                (
                    int(loader.iteration),
                    not getattr(loader.base_dataloader, "_initial_iter_for_state_dict", False),
                )
                for loader in self._loaders()
            ]
        )

    def load(self, frozen: bytes) -> None:
        """Load what `frozen` has returned."""
        for loader, (epoch, has_begun, *_) in zip(self._loaders(), thaw(frozen), strict=False):
            loader.iteration = epoch
            if has_begun and loader_hooks.can_observe(loader.base_dataloader):
                _leave_first_iterator(loader.base_dataloader)

    def _loaders(self) -> list[Any]:
        return [
            prepared
            for prepared in self._prepared
            if prepared is not self._training and hasattr(prepared, "base_dataloader")
        ]


def _leave_first_iterator(loader: Any) -> None:
    """Let the next pass begin as a later one does, not with the iterator that `prepare` has made.

    The iterator is not dropped: with persistent workers a later pass resets it, and draws no seed.
    """
    loader._initial_iter_for_state_dict = False
