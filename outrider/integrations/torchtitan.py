"""Watch and save the training of torchtitan's `Trainer` (0.3), and continue at its last step."""

from collections.abc import Mapping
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
        objects = {
            "model": trainer.model_parts,
            # Not the containers: their `state_dict` may run a step of the optimizers.
            "optimizer": list(trainer.optimizers),
            "scheduler": list(trainer.lr_schedulers),
            "data": _Position(trainer),
        }
        load = trainer.checkpointer.load
    except AttributeError as error:
        warn_once("torchtitan", f"this version of torchtitan is not supported: {error}")
        return
    run = outrider.attach(**objects, **with_seed(options, trainer.config.debug.seed or 0))
    run.loop.framework = True
    train_step = trainer.train_step

    def load_newest(*args: Any, **kwargs: Any) -> Any:
        loaded = load(*args, **kwargs)
        if trainer.config.checkpoint.load_step == -1:
            run.resume(trainer.step)
        else:  # the user has chosen a step
            run.continue_from(trainer.step)
        return loaded

    def watched_step(*args: Any, **kwargs: Any) -> None:
        with run.step():
            train_step(*args, **kwargs)
        config = trainer.config
        if config.validator.enable and trainer.validator.should_validate(trainer.step):
            run.phase("eval")
        elif trainer.step == config.training.steps or (
            config.checkpoint.enable and trainer.step % config.checkpoint.interval == 0
        ):
            run.phase("checkpoint")

    def report(_: Any, _step: int, loss: float, _highest: float, norm: float, *__: Any) -> None:
        has_loss = getattr(trainer, "pp_has_last_stage", True)
        run.report(loss=loss if has_loss else None, grad_norm=norm)

    trainer.checkpointer.load = load_newest
    trainer.train_step = watched_step
    call_after(trainer.metrics_processor, "log", report)
    call_after(trainer, "train", lambda _: run.close())


class _Position:
    """The Trainer's counters, which change early in a step, and this rank's data position."""

    def __init__(self, trainer: Any) -> None:
        self._parts = {"trainer": trainer, "loader": trainer.dataloader}

    def state_dict(self) -> Mapping[str, Any]:
        """Return both."""
        return {name: part.state_dict() for name, part in self._parts.items()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Set both."""
        for name, part in self._parts.items():
            part.load_state_dict(state[name])
