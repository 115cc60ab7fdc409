"""Watch and save Megatron's `pretrain()` or a loop on Megatron core; continue at its last step."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import outrider
from outrider.integrations.hooks import LoopSteps, call_after
from outrider.integrations.megatron_pretrain import PretrainHooks
from outrider.sdk.log import warn_once
from outrider.sdk.run import Run


def attach_pretrain[**Arguments, Result](
    pretrain: Callable[Arguments, Result], **options: Any
) -> Callable[Arguments, Result]:
    """Return Megatron's `pretrain` with Outrider attached; it continues from the newer state.

        pretrain = attach_pretrain(pretrain, save_every_steps=500)

    Args:
        pretrain: `megatron.training.pretrain`, or a function that calls it.
        options: as `outrider.attach` takes them, except model, optimizer, scheduler and data.
    """
    if str(getattr(pretrain, "__module__", "")).startswith("megatron.bridge."):
        warn_once(
            "megatron", "Megatron-Bridge is not supported, training continues without the hook"
        )
        return pretrain

    @functools.wraps(pretrain)
    def attached(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        with PretrainHooks(options, has_own_batches=bool(kwargs.get("next_train_iterator"))):
            return pretrain(*args, **kwargs)

    return attached


def attach(
    model: Any, optimizer: Any, scheduler: Any = None, *, iteration: int = 0, **options: Any
) -> Run:
    """Attach Outrider, and load the last saved step if the script's own checkpoint is older.

        run = attach(model, optimizer, scheduler, data=loader, save_every_steps=500)
        for iteration in range(run.next_step, steps): ..

    Args:
        model: this rank's model, or the list of its chunks.
        optimizer: from `get_megatron_optimizer`.
        scheduler: an `OptimizerParamScheduler`, called after each successful update.
        iteration: steps in the checkpoint that the script has loaded.
        options: as `outrider.attach` takes them.

    Raises:
        RestoreError: see `Run.restore`.
    """
    chunks = model if isinstance(model, Sequence) else [model]
    run: Run = outrider.attach(model=chunks, optimizer=optimizer, scheduler=scheduler, **options)
    run.note_engine()
    run.resume(iteration)
    steps = LoopSteps(run, chunks, [scheduler] if scheduler else [])

    def after_step(result: Any, *_: Any) -> None:
        successful, norm = result[:2] if isinstance(result, tuple) else (True, None)
        if isinstance(norm, float):
            run.report(grad_norm=norm)
        steps.updated(skipped=not successful)

    call_after(optimizer, "step", after_step)
    return run
