"""Watch and save the training of torchtitan's `Trainer` (0.5), and continue at its last step."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import outrider
from outrider.integrations.hooks import call_after, with_seed
from outrider.sdk.log import warn_once


def attach(trainer: Any, **options: Any) -> None:
    """Attach Outrider to a Trainer; `train` loads the last saved step if its own is older.

        trainer = config.build()
        attach(trainer, save_every_steps=500)
        trainer.train()

    Args:
        trainer: before its `train` is called.
        options: as `outrider.attach` takes them, except the objects to save.
    """
    try:
        engine = trainer.engine
        objects = {
            "model": engine.model_parts,
            # Not the containers: their `state_dict` may run a step of the optimizers.
            "optimizer": list(engine.optim.optimizers),
            "scheduler": list(engine.optim.lr_schedulers),
            "data": _Position(trainer),
        }
        average = {} if engine.optim.ema is None else {"ema": engine.optim.ema}
        load = engine.load_checkpoint
        loggers = trainer.metrics_processor.loggers
    except AttributeError as error:
        warn_once("torchtitan", f"this version of torchtitan is not supported: {error}")
        return
    config = trainer.config
    checkpoints = config.checkpointer
    objects["extra"] = {**average, **(options.pop("extra", None) or {})}
    run = outrider.attach(**objects, **with_seed(options, config.debug.seed or 0))
    run.loop.framework = True
    run.unsaved.covered.append(engine)
    train_step = trainer.train_step

    def load_newest() -> Any:
        loaded = load()
        if checkpoints is None or checkpoints.load_step == -1:
            run.resume(engine.num_completed_steps)
        else:  # the user has chosen a step
            run.continue_from(engine.num_completed_steps)
        return loaded

    def watched_step(*args: Any, **kwargs: Any) -> None:
        with run.step():
            train_step(*args, **kwargs)
        step = engine.num_completed_steps
        if config.validator is not None and trainer.validator.should_validate(step):
            run.phase("eval")
        elif step == config.training.steps or (checkpoints and step % checkpoints.interval == 0):
            run.phase("checkpoint")

    def report(metrics: Mapping[str, Any], _step: int) -> None:
        """Pass on a step's metrics, which torchtitan reads from the device in the next step."""
        has_loss = getattr(engine, "pp_has_last_stage", True)
        loss = metrics.get("loss_metrics/global_avg_loss") if has_loss else None
        run.report(loss=loss, grad_norm=metrics.get("grad_norm"))

    engine.load_checkpoint = load_newest
    trainer.train_step = watched_step
    loggers.append(SimpleNamespace(log=report, close=lambda: None))
    call_after(trainer, "train", lambda _: run.close())


class _Position:
    """The Trainer's counters, which change early in a step, and this rank's data position."""

    def __init__(self, trainer: Any) -> None:
        self._parts = {"trainer": trainer.engine, "loader": trainer.dataloader}

    def state_dict(self) -> Mapping[str, Any]:
        """Return both."""
        return {name: part.state_dict() for name, part in self._parts.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set both."""
        for name, part in self._parts.items():
            part.load_state_dict(state[name])
