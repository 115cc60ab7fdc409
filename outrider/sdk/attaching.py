"""`attach`: makes a `Run` from a script's objects and the environment."""

import atexit
import functools
import math
import os
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from types import TracebackType
from typing import Any, Final, Literal

from outrider.base.rank_environment import hang_timeout
from outrider.protocol import resume_trace
from outrider.sdk.refusals import NOTHING_ATTACHED
from outrider.sdk.run import Run
from outrider.sdk.settings import RankIdentity, RunOptions
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.retention import KEEP

_OBJECTS: Final = ("model", "optimizer", "scheduler", "scaler", "data", "sampler", "extra")
#: The runs of this process.
runs: list[Run] = []
#: Called once by the next `attach`: the steps that `outrider run` reports give way to it.
before_attach: list[Callable[[], None]] = []


def attach(
    *,
    model: Any = None,
    optimizer: Any = None,
    scheduler: Any = None,
    data: Any = None,
    sampler: Any = None,
    scaler: Any = None,
    extra: Any = None,
    skips_batches: bool | None = None,
    seed: int | None = None,
    reseed: bool | None = None,
    save_every_steps: int | None = None,
    save_every_seconds: float | Literal["auto"] | None = None,
    probe: Callable[[], object] | None = None,
    probe_every_steps: int | None = None,
    always_copy: bool = False,
    keep: int = KEEP,
    shards: int = 1,
    lr_scale: float = 1.0,
    peers: Mapping[str, tuple[int, str | None]] | None = None,
    place: RankIdentity | None = None,
    plan: RunOptions | None = None,
) -> Run:
    """Attach Outrider to this rank's training.

    Call it after the process group is initialized and before the first step. It never raises
    because of its arguments.

    Args:
        model, optimizer, scheduler, scaler, extra: what is saved. Each is one object with
            `state_dict`, or a list or dict of them. That of `extra` may also have plain values
            (numbers, text, tensors, lists, dicts), which `restore` writes back into it, and random
            generators.
        data: a `DataLoader`, whose finished batches are skipped after a restart. Anything else has
            `load_state_dict`, and a cheap `state_dict()` that returns its position after each step.
        skips_batches: True: `data` has no position, and the loop itself skips to `run.next_step`.
        sampler: has `epoch` and `set_epoch`.
        seed, reseed: without them the random generators are left alone, and their states are
            recorded. With a seed, or `reseed=True`, every generator is seeded from the seed, the
            slot and the step, so that a lost node takes no random state with it. With
            `reseed=False` they are left alone, and each snapshot has a shard of every rank.
        save_every_steps, save_every_seconds: interval of periodic snapshots. "auto", the default
            if neither is given: from the measured time of a snapshot and the failure rate. 0: none.
        probe: returns the model's output for a fixed batch. All ranks call it, without gradients
            and in evaluation mode; a restore must find the recorded output again.
        probe_every_steps: how often it is recorded; default: `save_every_steps`.
        always_copy: copy the state after each step also where other nodes hold the same. The last
            step then survives when all ranks are killed, or the survivors are a step apart.
        keep: number of snapshots to keep, at least 1.
        shards: how many ranks together hold the state once; 1: each rank holds all of it (DDP).
        lr_scale: the optimizers use this multiple of the rate that the script or a scheduler sets.
            It is not saved, and holds for as long as the script passes it.
        peers: `address:port` -> (rank, address of its node), to find the rank that a transport
            error blames where its address alone is ambiguous.
        place, plan: used instead of the environment and of the options above (tests, launchers).

    Returns:
        The run. What it cannot save or restore is refused by `restore` or by a step.
    """
    objects = {
        "model": model,
        "optimizer": optimizer,
        "scheduler": scheduler,
        "scaler": scaler,
        "data": data,
        "sampler": sampler,
        "extra": extra,
        "skips_batches": skips_batches,
    }
    if save_every_steps is None and save_every_seconds is None:
        save_every_seconds = "auto"
    options = plan or RunOptions(
        seed=seed,
        reseed=reseed,
        save_every_steps=save_every_steps,
        save_every_seconds=save_every_seconds,
        probe=probe,
        probe_every_steps=probe_every_steps,
        always_copy=always_copy,
        keep=keep,
        shards=shards,
        lr_scale=lr_scale,
        saves_at_end=True,
    )
    while before_attach:
        before_attach.pop()()
    return _register(_make_run(objects, options, peers, place))


def watch(trained: Iterable[Any]) -> Run:
    """Return a run that saves nothing, and follows the device of these tensors."""
    state = TrainingState(**dict.fromkeys(_OBJECTS))
    options = RunOptions()
    return _register(
        Run(state, next_identity(), options, not_saved=NOTHING_ATTACHED, trained=trained)
    )


def _register(run: Run) -> Run:
    runs.append(run)
    atexit.register(run.end_at_exit)
    _watch_uncaught(run)
    return run


def next_identity() -> RankIdentity:
    """Return the identity for the next `attach` of this process, and end the runs before it.

    Each `attach` is a run of its own, such as a fold of a cross-validation. One that follows a
    failed run tries that again.
    """
    hang_timeout(os.environ)  # raises here, and not in the thread that sends it
    identity = RankIdentity.from_environment()
    earlier = [
        run
        for run in runs
        if not run.not_saved
        and _without_memory(run.place) == _without_memory(identity.of_run(run.place.run))
    ]
    if not earlier:
        return identity
    last = earlier[-1]
    if last.is_over or last.has_failed:
        last.end(finished=True)
    identity = identity.of_run(last.place.run + (not last.has_failed))
    return _without_memory(identity) if any(run.is_open for run in earlier) else identity


def _without_memory(identity: RankIdentity) -> RankIdentity:
    """Return the identity of a run beside an open one, which has the rank's copy area."""
    return replace(identity, agent=None, copies="")


def _make_run(
    objects: dict[str, Any],
    options: RunOptions,
    peers: Mapping[str, tuple[int, str | None]] | None,
    identity: RankIdentity | None,
) -> Run:
    """Make the run; if the arguments are invalid, one that only watches."""
    try:
        identity = next_identity() if resume_trace.check_folder() or not identity else identity
        options = replace(options, keep=max(1, options.keep), shards=max(1, options.shards))
        if not 0 <= options.lr_scale < math.inf:
            raise ValueError(f"lr_scale is {options.lr_scale}, and must be 0 or more")
        state = TrainingState(**objects)
        attached = any(objects[kind] is not None for kind in _OBJECTS)
        not_saved = state.why_not_saved() if attached else NOTHING_ATTACHED
        return _run_class(identity)(
            state, identity, options, not_saved=not_saved, peers=dict(peers or {})
        )
    except Exception as error:  # a script may attach anything
        reason = " ".join(repr(error).split())[:300]
        identity = identity or RankIdentity()
        return _run_class(identity)(
            TrainingState(**dict.fromkeys(objects)),
            identity,
            RunOptions(),  # the given options may be the cause of the error
            not_saved=f"what was attached cannot be read: {reason}",
        )


def _run_class(identity: RankIdentity) -> Callable[..., Run]:
    """Return what makes the run: under `outrider check-resume`, the first one records its steps."""
    if (folder := resume_trace.check_folder()) is None or identity.run > 1:
        return Run
    from outrider.sdk.checked_run import CheckedRun

    ignores_sdk = resume_trace.read_plan(folder).ignores_sdk
    return Run if ignores_sdk else functools.partial(CheckedRun, folder)


def _watch_uncaught(run: Run) -> None:
    """Handle an exception outside a step, which ends the script."""
    before = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if threading.current_thread() is threading.main_thread():
            run.handle_exception(error)
        before(kind, error, trace)

    sys.excepthook = hook
