"""Watch and save the training of a DeepSpeed engine, and continue at its last step."""

from typing import Any

import outrider
from outrider.integrations.hooks import LoopSteps, call_after
from outrider.sdk.run import Run


def attach(engine: Any, **options: Any) -> Run:
    """Attach Outrider to an engine, and load the last saved step if the engine's own is older.

        attach(engine, data=loader, save_every_steps=500)
        while engine.global_steps < steps: ..

    Args:
        engine: from `deepspeed.initialize`, after `load_checkpoint` if the script calls that.
        options: as `outrider.attach` takes them, except model and optimizer. `scheduler` is for one
            that the loop calls itself.

    Raises:
        RestoreError: see `Run.restore`.
    """
    own = options.pop("scheduler", None)
    scheduler = own or engine.lr_scheduler
    run: Run = outrider.attach(
        model=engine, optimizer=engine.optimizer, scheduler=scheduler, **options
    )
    run.note_engine()
    run.resume(engine.global_steps)
    steps = LoopSteps(run, [engine.module], [] if scheduler is engine.lr_scheduler else [own])

    def after_step(*_: Any) -> None:
        if engine.global_steps > run.next_step:  # else gradients are being accumulated
            steps.updated()

    call_after(engine, "backward", steps.report_loss)
    call_after(engine, "train_batch" if engine.pipeline_parallelism else "step", after_step)
    return run
