"""Follow Megatron's `pretrain()` by wrapping the functions of its training module.

Its callbacks are not enough: none comes before a save, and the one after a step comes before the
step is counted, and also for a step that the rerun state machine discards.

Outrider's step n is Megatron's iteration n + 1.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from types import TracebackType
from typing import Any, Final

import outrider
from outrider.sdk.log import warn_once
from outrider.sdk.run import Run
from outrider.sdk.state.master_weights import PlainAttributes

#: Of Megatron's `TrainState`. Its data loaders and its batch size follow from them.
_COUNTERS: Final = (
    "iteration",
    "consumed_train_samples",
    "skipped_train_samples",
    "consumed_valid_samples",
    "num_floating_point_operations_so_far",
)
#: Functions that are called, and not wrapped.
_CALLED: Final = (
    "get_moe_metrics_tracker",
    "get_run_config",
    "get_train_state",
    "normalize_callbacks",
    "update_num_microbatches",
)

_Function = Callable[..., Any]


class PretrainHooks:
    """A context in which `pretrain()` is watched and saved. For the training thread of each rank.

    Args:
        options: of `outrider.attach`.
        has_own_batches: the script gives each iteration its data, in place of Megatron's loader.
    """

    def __init__(self, options: Mapping[str, Any], *, has_own_batches: bool) -> None:
        self._options = options
        self._has_own_batches = has_own_batches
        self._megatron: Any = sys.modules.get("megatron.training.training")
        self._plain: dict[str, _Function] = {}
        self._run: Run | None = None
        self._is_in_step = False

    def __enter__(self) -> None:
        hooks: dict[str, _Function] = {
            "setup_model_and_optimizer": self._set_up,
            "backfill_consumed_samples_from_iteration": self._estimate_samples,
            "train": self._train,
            "train_step": self._train_step,
            "dummy_train_step": self._skip_step,
            "training_log": self._log,
            "evaluate": self._evaluate,
            "save_checkpoint_and_time": self._save,
            "maybe_finalize_async_save": self._finalize_save,
        }
        if missing := [name for name in (*hooks, *_CALLED) if not hasattr(self._megatron, name)]:
            warn_once(
                "megatron",
                f"this version of Megatron is not supported, training continues without the hook: "
                f"it has no {missing[0]}",
            )
            return
        for name, hook in hooks.items():
            plain = self._plain[name] = getattr(self._megatron, name)
            setattr(self._megatron, name, functools.wraps(plain)(functools.partial(hook, plain)))

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for name, plain in self._plain.items():
            setattr(self._megatron, name, plain)
        if self._run is not None:  # Megatron leaves by `sys.exit` where it has not finished
            self._run.__exit__(kind, error, trace)

    def _set_up(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        """Attach and resume: Megatron has loaded its checkpoint, and has no data loaders yet."""
        model, optimizer, scheduler = made = plain(*args, **kwargs)
        if optimizer is None:  # it only evaluates
            return made
        config = self._megatron.get_run_config()
        state = self._megatron.get_train_state()
        run = self._run = outrider.attach(
            model=model,
            optimizer=optimizer,
            scheduler=scheduler,
            data=PlainAttributes(state, *_COUNTERS),
            **self._options,
        )
        run.loop.framework = run.loop.repeats_gap = True
        if self._has_own_batches or config.data.dataloader.dataloader_type == "external":
            run.copier.stop("Megatron's counts do not give the position of an external data loader")
        is_chosen = config.checkpoint.ckpt_step is not None
        # Megatron's checkpoint of the same step is the later one: it follows the evaluation.
        if is_chosen or run.restore(after=state.iteration - 1) is None:
            run.continue_from(state.iteration)
        if run.restored_from:
            state.resume_iteration = state.iteration = int(run.next_step)
            state.resume_num_floating_point_operations = state.num_floating_point_operations_so_far
            self._megatron.update_num_microbatches(state.consumed_train_samples)
        return made

    def _estimate_samples(self, plain: _Function, /) -> None:
        """Keep restored counts: Megatron would take 0 for a checkpoint that lacks the count."""
        if self._run is None or not self._run.restored_from:
            plain()

    def _train(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._run is not None and self._run.restored_from:
            callbacks = self._megatron.normalize_callbacks(kwargs.get("callback_manager"))
            kwargs["callback_manager"] = callbacks
            given = inspect.signature(plain).bind(*args, **kwargs).arguments
            run = self._run
            callbacks.register("on_train_start", lambda _: self._finish_iteration(run, given))
        return plain(*args, **kwargs)

    def _finish_iteration(self, run: Run, given: Mapping[str, Any]) -> None:
        """Run the evaluation and the save that follow the restored step.

        Megatron's loop goes on with the next step, as its own checkpoints are made after both.

        Args:
            given: the arguments of Megatron's `train`.
        """
        run.loop.at_saved_step()
        config = self._megatron.get_run_config()
        state = self._megatron.get_train_state()
        iteration = state.iteration
        if _is_evaluation_due(config, state):
            given["run_eval"](
                prefix=f"iteration {iteration}",
                iteration=iteration,
                verbose=False,
                write_to_tensorboard=True,
            )
            self._megatron.get_moe_metrics_tracker().clear()
        if _is_checkpoint_due(config, state):
            self._megatron.save_checkpoint_and_time(
                iteration,
                given["model"],
                given["optimizer"],
                given["opt_param_scheduler"],
                state.num_floating_point_operations_so_far,
                given["checkpointing_context"],
                train_data_iterator=given["train_data_iterator"],
                callback_manager=given["callback_manager"],
            )

    def _train_step(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._run is not None:
            self._is_in_step = True
            self._run.step().__enter__()
        return plain(*args, **kwargs)

    def _log(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        """End the step: Megatron has counted it. A discarded step does not come here."""
        if self._run is not None and self._is_in_step:
            self._is_in_step = False
            try:
                _report(self._run, inspect.signature(plain).bind(*args, **kwargs).arguments)
            except Exception as error:  # monitoring must not stop the training
                warn_once("megatron", f"the loss is not reported, training continues: {error!r}")
            self._run.step().__exit__(None, None, None)
        return plain(*args, **kwargs)

    def _skip_step(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        """Count an iteration of `--iterations-to-skip`. Without an update it is not saved."""
        if self._run is None:
            return plain(*args, **kwargs)
        with self._run.step():
            return plain(*args, **kwargs)

    def _evaluate(
        self, plain: _Function, forward_step: _Function, /, *args: Any, **kwargs: Any
    ) -> Any:
        if (run := self._run) is None:
            return plain(forward_step, *args, **kwargs)

        @functools.wraps(forward_step)
        def with_progress(*args: Any, **kwargs: Any) -> Any:
            run.phase("eval")
            return forward_step(*args, **kwargs)

        run.phase("eval")
        return plain(with_progress, *args, **kwargs)

    def _save(self, plain: _Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._run is not None:
            self._run.phase("checkpoint")
        return plain(*args, **kwargs)

    def _finalize_save(self, plain: _Function, /, blocking: bool = False, **kwargs: Any) -> Any:
        """Report the wait for an asynchronous save. Without `blocking` it precedes each step."""
        if self._run is not None and blocking:
            self._run.phase("checkpoint")
        return plain(blocking, **kwargs)


def _report(run: Run, logged: Mapping[str, Any]) -> None:
    """Report a step's metrics. Megatron has just read the loss scale, so the device is idle."""
    if logged["skipped_iter"]:  # an overflow, which the loss scaler handles
        return
    loss = logged["loss_dict"].get("lm loss")
    norm = logged["grad_norm"]
    run.report(
        loss=None if loss is None else float(loss), grad_norm=None if norm is None else float(norm)
    )


def _is_multiple(iteration: int, interval: int | None) -> bool:
    return bool(interval and iteration % interval == 0)


def _is_evaluation_due(config: Any, state: Any) -> bool:
    validation = config.validation
    has_begun = state.iteration >= (validation.start_eval_at_iter or 0)
    return _is_multiple(state.iteration, validation.eval_interval) and has_begun and state.do_valid


def _is_checkpoint_due(config: Any, state: Any) -> bool:
    train = config.train
    is_last = (train.train_iters and state.iteration >= train.train_iters) or (
        train.train_samples and state.consumed_train_samples >= train.train_samples
    )
    intervals = (config.checkpoint.save_interval, train.exit_interval)
    is_due = is_last or any(_is_multiple(state.iteration, interval) for interval in intervals)
    return bool(config.checkpoint.save and is_due)
