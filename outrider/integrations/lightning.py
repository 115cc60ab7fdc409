"""Watch and save the training of a Lightning `Trainer`, and continue at its last step."""

import os
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from lightning.fabric.utilities.data import _set_sampler_epoch
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning.pytorch.utilities.seed import isolate_rng

import outrider
from outrider.base.rank_environment import number_of
from outrider.integrations.hooks import call_after, call_before
from outrider.integrations.lightning_checkpoints import CheckpointStates
from outrider.integrations.lightning_epoch_end import EpochEnd
from outrider.integrations.trackers import continue_wandb_run
from outrider.sdk import attaching
from outrider.sdk.log import info, warn_once
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state import loader_hooks
from outrider.sdk.state.counted_loader import CountedLoader, counted
from outrider.sdk.state.passes import OrderOnly
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, FrameworkExtra
from outrider.sdk.state.randomness import BETWEEN_STEPS, RandomGenerators, derive_seed
from outrider.sdk.state.training_state import detached


class OutriderCallback(Callback):  # type: ignore[misc]
    """Reports steps and phases; restores the last saved step when `fit` begins.

        trainer = Trainer(callbacks=[OutriderCallback(save_every_steps=500)])
        trainer.fit(model, data)

    With `fit(ckpt_path=..)` the training begins from that checkpoint, and nothing is restored.

    Args:
        call_save_hooks: classes of the module and of callbacks whose `on_save_checkpoint` is called
            after each step, so that snapshots have its state; True: all. It must write no files.
            False: such state may start over. None: a job that has it is refused.
        options: as `outrider.attach` takes them, except model, optimizer, scheduler and data.

    Raises:
        TypeError: `call_save_hooks` is neither a bool nor a list of classes.
    """

    def __init__(
        self, *, call_save_hooks: bool | Sequence[type] | None = None, **options: Any
    ) -> None:
        self._has_chosen_hooks = call_save_hooks is not None
        self._accepts_loss = call_save_hooks is False
        if call_save_hooks is None or isinstance(call_save_hooks, bool):
            call_save_hooks = [object] if call_save_hooks else []
        if not isinstance(call_save_hooks, list | tuple) or not all(
            isinstance(kind, type) for kind in call_save_hooks
        ):
            raise TypeError("call_save_hooks must be True, False or a list of classes")
        self._call_save_hooks = call_save_hooks
        self._extra = options.pop("extra", None)
        self._options = options
        # Lightning starts its loggers before it calls any hook.
        earlier = max((run.place.run for run in attaching.runs if not run.not_saved), default=0)
        identity = RankIdentity.from_environment().of_run(earlier + 1)
        self._undo_wandb_variables = continue_wandb_run(identity)
        self._states: Any = None
        self._epoch_end: Any = None
        self._ends_late = False
        self._captured_at = -1
        self._run: Any = None
        self._step: Any = None
        self._loop: Any = None
        self._seed: int = options.get("seed") or 0
        #: Of loaders that were set up before `fit` began, for `estimated_stepping_batches`.
        self._early: list[OrderOnly] = []
        self._loops: _Loops | None = None

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Watch for the loaders, which `configure_optimizers` may have set up already."""
        if stage != "fit":
            return
        loop = trainer.fit_loop
        if self._loop is not loop:
            call_after(loop, "_load_combined_loader_states", lambda _: self._before_iterators(loop))
            call_after(trainer._logger_connector, "on_batch_end", lambda _: self._end_step())
            call_before(loop, "on_run_end", self._before_train_end)
        self._undo_wandb_variables()
        self._loop = loop
        self._run = None
        self._early = []
        self._early_generators = RandomGenerators(0, 0, "recorded")

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Attach to what the Trainer has made, and load the saved state into it."""
        states = self._states = CheckpointStates(trainer, self, self._call_save_hooks)
        self._epoch_end = EpochEnd(trainer)
        self._ends_late = states.change_after_own_hook() or is_overridden(
            "on_train_batch_end", pl_module, LightningModule
        )
        objects = {**states.objects(), f"{FRAMEWORK_PREFIX}metrics": self._epoch_end.captured}
        loops = self._loops = _Loops(trainer, states, self._on_resumed)
        self._run = outrider.attach(
            model=trainer.strategy.model,
            optimizer=list(trainer.optimizers),
            scheduler=[config.scheduler for config in trainer.lr_scheduler_configs],
            scaler=getattr(trainer.precision_plugin, "scaler", None),
            data=loops,
            extra=FrameworkExtra(objects, self._extra),
            **self._options,
        )
        self._run.loop.framework = self._run.loop.repeats_gap = True
        self._run.unsaved.covered += states.covered()
        for observer in self._early:
            self._run.loop.observe(observer)
        if trainer.ckpt_path:
            info("fit was given a checkpoint, so no snapshot is restored")
        elif self._run.restore() is not None:
            if not self._has_chosen_hooks:
                self._run.unsaved.covered += states.continue_hooks()
            states.load()
            self._epoch_end.load(self._run.loop.report_inexact)
            loops.reload_early_loaders()
            for condition in states.caveats():
                self._run.loop.report_inexact(condition)
            if not self._accepts_loss and (why := states.why_lost()):
                self._run.loop.report_inexact(why, certain=True)
        incomplete = "" if self._has_chosen_hooks else states.why_incomplete()
        if (started := number_of(os.environ, "WORLD_SIZE") or 1) > trainer.world_size:
            incomplete = (
                f"{started} ranks were started, but the Trainer has {trainer.world_size}, so they "
                "train separately: set `devices` and `num_nodes`"
            )
        self._run.refusals.of_framework = states.why_not_resumable() or incomplete
        self._captured_at = trainer.global_step

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count on from a checkpoint that Lightning has loaded, and check the loaders."""
        for loader in self._loop._combined_loader.flattened:
            if not (hasattr(loader, "state_dict") or loader_hooks.can_observe(counted(loader))):
                self._run.refusals.of_framework = (
                    f"the position of the training data, a {type(loader).__name__}, cannot be "
                    "saved: give Lightning a DataLoader, or an object with state_dict()"
                )
        self._continue_from_checkpoint(trainer)

    def _continue_from_checkpoint(self, trainer: Trainer) -> None:
        if trainer.ckpt_path and self._run.finished < 0:
            self._run.continue_from(trainer.fit_loop.epoch_loop.total_batch_idx + 1)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Begin a step: one batch, also where gradients are accumulated over several."""
        self._step = self._run.step()
        self._step.__enter__()

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
    ) -> None:
        """End the step, unless a hook of this name follows that may change weights or state."""
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        self._run.report(loss=loss)
        if not self._ends_late:
            self._end_step()

    def _end_step(self) -> None:
        if (step := self._step) is not None:
            self._step = None
            self._capture()
            step.__exit__(None, None, None)

    def _capture(self) -> None:
        """Read the states that Lightning's hooks give, if this batch has run an optimizer."""
        self._epoch_end.has_batches = True
        global_step = self._loop.trainer.global_step
        if global_step == self._captured_at or self._run.place.root is None or self._run.not_saved:
            return
        self._captured_at = global_step
        try:
            if (why := self._states.capture()) and not self._accepts_loss:
                self._run.refusals.of_framework = why
            self._epoch_end.capture()
        except Exception as error:  # monitoring must not stop the training
            warn_once("lightning", f"Lightning's logged metrics are not saved: {error!r}")

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report an evaluation before another callback swaps in an average for it."""
        if self._run is not None:
            self._run.phase("eval")

    def on_validation_batch_start(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Report progress of an evaluation."""
        if self._run is not None:
            self._run.phase("eval")

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Have the last step saved before the process ends."""
        if self._run is None:
            return
        if isinstance(exception, Exception):
            self._run.handle_exception(exception)
        elif self._step is None:  # SIGTERM or Ctrl-C, after which Lightning moves the model
            self._run.save_last_step()

    def _before_train_end(self) -> None:
        """Save the last step before a callback swaps in an average, or the model is moved."""
        self._run.save_last_step()

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """End the run."""
        self._continue_from_checkpoint(trainer)  # one with no step left skips `on_train_start`
        self._run.close()

    def _on_resumed(self) -> None:
        self._run.loop.at_saved_step()
        self._run.phase("train")

    def _before_iterators(self, loop: Any) -> None:
        """Prepare the loaders, so that a resumed epoch has the same order."""
        run = self._run
        if run is not None:
            run.loop.keep_observers(loop._combined_loader.flattened)
        for loader in loop._combined_loader.flattened:
            batches = getattr(loader, "batch_sampler", None)
            sampler = getattr(loader if batches is None else batches, "sampler", None)
            reseeds = run is not None and run.reseeds
            if reseeds and isinstance(sampler, DistributedSamplerWrapper):
                _draw_by_epoch(sampler, run.loop.generators.mode.get("seed", self._seed))
            source = counted(loader)
            if not loader_hooks.can_observe(source) or loader in loader_hooks.observers:
                continue
            if run is None:
                self._early.append(OrderOnly(source, self._early_generators))
            elif source is not loader or not reseeds:
                run.loop.observe(OrderOnly(source, run.loop.generators))
        if run is not None and self._loops is not None:
            self._loops.load_counts()


def _draw_by_epoch(wrapper: Any, job_seed: int = 0) -> None:
    """Make the order of a sampler that Lightning has wrapped depend on seed and epoch alone.

    Each rank draws the whole order and takes its share. So all must draw the same, although their
    generators are seeded differently, and must draw it again after a restart. The seed of a
    sampler's own generator does not count: it may have been drawn from those of the rank.
    """
    indices = wrapper.dataset
    own = getattr(indices._sampler, "generator", None)
    generator = own if isinstance(own, torch.Generator) else torch.default_generator

    def draw() -> None:
        seed = derive_seed(wrapper.seed, job_seed, wrapper.epoch, BETWEEN_STEPS) & 0xFFFFFFFF
        state = generator.get_state()
        with isolate_rng(include_cuda=False):
            random.seed(seed)
            np.random.seed(seed)
            generator.manual_seed(seed)
            type(indices).reset(indices)
        generator.set_state(state)

    indices.reset = draw


class _Loops:
    """Epoch, batch and data position of a Trainer, as part of the saved state.

    Lightning's own resume from the end of a batch is not exact: after an epoch's last batch it
    skips the whole next epoch, it shuffles as in the first epoch, and it loses a batch that it has
    fetched ahead.

    Args:
        trainer: whose `fit` has begun.
        states: of its callbacks.
        on_resumed: called when the loop is where it was when its state was saved.
    """

    def __init__(
        self, trainer: Trainer, states: CheckpointStates, on_resumed: Callable[[], None]
    ) -> None:
        self._loop = trainer.fit_loop
        self._states = states
        self._ranks = trainer.world_size
        self._on_resumed = on_resumed
        #: Positions of the loaders before the batch that was fetched ahead.
        self._positions: list[object] = []
        #: The same of loaders whose batches are counted; after a restore, the saved ones.
        self._counts: list[Any] = []
        self._saved_counts: list[Any] = []
        call_after(self._loop.epoch_loop, "_on_before_fetch", self._before_fetch)

    def state_dict(self) -> Mapping[str, Any]:
        """Return the loops' counters, and the position of loaders that have one."""
        state = dict(self._loop.state_dict())
        if self._positions:
            state["state_dict"]["combined_loader"] = self._positions
        state["ranks"] = self._ranks
        if counts := self._counts or self._count():
            state["counted"] = counts
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue after the batch at whose end the state was saved."""
        loop = self._loop
        counters = dict(state)
        self._states.adopt(counters.pop("callbacks", {}))
        self._saved_counts = counters.pop("counted", [])
        ranks_before = counters.pop("ranks", self._ranks)
        loop.load_state_dict(counters)
        progress = loop.epoch_loop.batch_progress
        progress.increment_completed()
        if ranks_before != self._ranks:  # as the loaders' positions were converted
            batches = progress.current.completed * ranks_before // self._ranks
            vars(progress.current).update(dict.fromkeys(vars(progress.current), batches))
        loop.epoch_loop.advance = self._in_place_of_saved_batch
        call_after(loop, "_load_combined_loader_states", self._set_epoch)

    def load_counts(self) -> None:
        """Give the restored positions to the loaders whose batches are counted, once."""
        for loader, position in zip(self._counted(), self._saved_counts, strict=False):
            loader.load_state_dict(position)
        self._saved_counts = []

    def _counted(self) -> list[CountedLoader]:
        loaders = getattr(self._loop._combined_loader, "flattened", ())
        observed = (loader_hooks.observers.get(x) for x in loaders if hasattr(x, "num_workers"))
        return [x.loader for x in observed if x and isinstance(x.loader, CountedLoader)]

    def _count(self) -> list[Any]:
        return [{} if x._iterator is None else x.state_dict() for x in self._counted()]

    def reload_early_loaders(self) -> None:
        """Give the saved position to loaders that were set up before it was loaded.

        Lightning leaves them at their beginning (its issue 20550).
        """
        loop = self._loop
        if loop._combined_loader is not None:
            loop._load_combined_loader_states()
            iter(loop._data_fetcher)

    def _before_fetch(self, _: None) -> None:
        fetcher = self._loop._data_fetcher
        is_ahead = fetcher.length is None and getattr(fetcher, "prefetch_batches", 0) > 0
        self._positions = detached(fetcher.combined_loader._state_dicts()) if is_ahead else []
        self._counts = self._count() if is_ahead else []

    def _set_epoch(self, _: None) -> None:
        if self._loop.restarting:
            for loader in self._loop._combined_loader.flattened:
                _set_sampler_epoch(loader, self._loop.epoch_progress.current.processed)

    def _in_place_of_saved_batch(self, _: object) -> None:
        """Let Lightning do what follows that batch: a validation, the end of the epoch."""
        del self._loop.epoch_loop.advance
        self._loop.restarting = False
        self._states.reload_callbacks()
        self._on_resumed()
