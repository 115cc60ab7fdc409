"""Restore the metrics that Lightning accumulates over an epoch when resuming within one.

Schedulers and callbacks monitor what `self.log` has collected over the epoch, which no checkpoint
of Lightning has. If the saved batch was the epoch's last, they would find no value at all.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import EarlyStopping

from outrider.sdk.state.captured_state import CapturedState
from outrider.snapshots.shard import StateDict


class EpochEnd:
    """Keeps the logged metrics of the training loop, and guards the first end of an epoch.

    Attributes:
        captured: is attached as `extra`.
        has_batches: this process has trained on a batch.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        self.captured = CapturedState()
        self.has_batches = False
        #: Restored metrics that the module has not logged again yet, by Lightning's key.
        self._pending: dict[str, StateDict] = {}
        configs = trainer.lr_scheduler_configs
        monitors = [x.monitor for x in configs if x.reduce_on_plateau and x.interval == "epoch"]
        monitors += [x.monitor for x in trainer.callbacks if isinstance(x, EarlyStopping)]
        #: Metrics that decide the learning rate or the end of the training.
        self._monitored = {name for x in monitors if x for name in (x, x.removesuffix("_epoch"))}

    def capture(self) -> None:
        """Read the metrics. Wait for a device only for monitored ones, or at an epoch's end."""
        is_last = self._trainer.is_last_batch
        latest = dict(self._trainer._logger_connector._callback_metrics)
        epoch = dict(self._pending)
        left_out = []
        for key, metric in self._results.valid_items():
            meta = metric.meta
            if meta.on_step and metric._forward_cache is not None:
                latest[meta.name] = latest[meta.forked_name(True)] = metric._forward_cache
            if not meta.on_epoch:
                continue
            if metric.is_tensor and (
                is_last or metric.value.is_cpu or meta.name in self._monitored
            ):
                epoch[key] = _describe(metric)
            else:
                left_out.append(meta.name)
        readable = {
            name: value.cpu()
            for name, value in latest.items()
            if torch.is_tensor(value) and value.numel() == 1 and (is_last or value.is_cpu)
        }
        self.captured.set({"epoch": epoch, "latest": readable, "left_out": left_out})

    def load(self, report_inexact: Callable[..., None]) -> None:
        """Set the restored metrics, and guard the end of the resumed epoch."""
        loop = self._trainer.fit_loop
        loop.on_advance_end = self._end_epoch
        self._report_inexact = report_inexact
        if not self.captured.is_restored:
            return
        saved = self.captured.value()
        device = self._trainer.strategy.root_device
        latest = {name: value.to(device) for name, value in saved["latest"].items()}
        self._trainer._logger_connector._callback_metrics.update(latest)
        self._pending = saved["epoch"]
        self._results.update_metrics = self._update_metrics
        if lost := sorted(self._monitored.intersection(saved["left_out"])):
            report_inexact(
                f"a scheduler or early stopping monitors {lost[0]}, which lacks this epoch's "
                "earlier batches. Log it as a tensor, not as a torchmetrics object",
                certain=True,
            )
        elif saved["left_out"]:
            report_inexact(
                f"nothing monitors {', '.join(saved['left_out'])}: in this epoch it covers only "
                "the batches after the restart"
            )

    def _update_metrics(self, key: str, value: Any, batch_size: int) -> None:
        """Continue a metric from its saved sums when the module first logs it again."""
        if saved := self._pending.pop(key, None):
            _set_sums(self._results[key], saved)
        type(self._results).update_metrics(self._results, key, value, batch_size)

    def _end_epoch(self) -> None:
        loop = self._trainer.fit_loop
        del loop.on_advance_end
        vars(self._results).pop("update_metrics", None)
        pending = self._pending
        self._pending = {}
        strategy = self._trainer.strategy
        for key, saved in pending.items():
            value = saved["value"].to(strategy.root_device)
            self._results.log(
                value=value, batch_size=1, sync_dist_fn=strategy.reduce, **saved["log"]
            )
            _set_sums(self._results[key], saved)
        with contextlib.nullcontext() if self.has_batches else self._allowing_no_batches():
            loop.on_advance_end()
        for key in pending:  # Lightning refuses a later `log` whose options differ in any way
            del self._results[key]

    @contextlib.contextmanager
    def _allowing_no_batches(self) -> Iterator[None]:
        """Continue if the script's hook needs what it had collected in the batches of this epoch.

        Otherwise every start would restore the same step, and fail at the same point.
        """

        def guarded(title: str, hook: Callable[..., None], *arguments: Any) -> None:
            try:
                hook(*arguments)
            except Exception as error:
                self._report_inexact(
                    f"training does not need {title}.on_train_epoch_end, which ran without the "
                    f"batches of the saved epoch, raised {error!r} and was left. Save what it "
                    "collects in `on_save_checkpoint`"
                )

        owners = [
            owner
            for owner in (self._trainer.lightning_module, *self._trainer.callbacks)
            if not type(owner).on_train_epoch_end.__module__.startswith("lightning.")
        ]

        def once(owner: Any, *arguments: Any) -> None:
            del owner.on_train_epoch_end  # a later hook may copy or pickle its owner
            guarded(type(owner).__name__, owner.on_train_epoch_end, *arguments)

        for owner in owners:
            owner.on_train_epoch_end = functools.partial(once, owner)
        try:
            yield
        finally:
            for owner in owners:
                vars(owner).pop("on_train_epoch_end", None)


def _describe(metric: Any) -> StateDict:
    """Return a metric's sums, and the arguments with which `log` makes it again."""
    meta = metric.meta
    reductions = {"mean": meta.is_mean_reduction, "max": meta.is_max_reduction}
    reductions |= {"min": meta.is_min_reduction, "sum": True}
    return {
        "value": metric.value.detach().cpu(),
        "count": metric.cumulated_batch_size.cpu() if meta.is_mean_reduction else None,
        "log": {
            "fx": meta.fx,
            "name": meta.name,
            "prog_bar": meta.prog_bar,
            "logger": meta.logger,
            "on_step": meta.on_step,
            "reduce_fx": next(name for name, is_used in reductions.items() if is_used),
            "sync_dist": meta.sync.should,
            "rank_zero_only": meta.sync.rank_zero_only,
        },
    }


def _set_sums(metric: Any, saved: StateDict) -> None:
    device = metric.value.device
    metric.value = saved["value"].to(device)
    if saved["count"] is not None:
        metric.cumulated_batch_size = saved["count"].to(device)
