"""Say what a restore has loaded and what it has not. Whether that matters is not judged here."""

from collections.abc import Iterator

from outrider.sdk.state import loader_positions
from outrider.sdk.state.loop_state import LoopState, RestoredLoop
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, PLAIN
from outrider.sdk.state.stream_replay import is_replayed
from outrider.sdk.state.training_state import TrainingState


def describe_restore(
    state: TrainingState, loop: LoopState, resume: RestoredLoop, own_steps: int
) -> str:
    """Return what follows the step and its source in the log; `own_steps`: see `Run.resume`."""
    text = ", ".join(_restored(state, resume))
    kept = [kind for kind, _ in loop.own.small] + ["random generators"] * bool(loop.own.random)
    if kept:
        names = ", ".join(dict.fromkeys(kept)).replace("optimizer", "learning rates")
        text += f". The script's checkpoint has the same step, and what it has set stays: {names}"
    if 0 < own_steps <= resume.step:
        text += f". This replaces the script's checkpoint of {own_steps} steps"
        if loop.passes is None and not loop.framework and "counters" not in resume.end:
            text += (
                f", so a loop that begins there runs {resume.step + 1 - own_steps} steps twice "
                "(`run.continue_from` keeps that checkpoint)"
            )
    missing = "; ".join([*resume.lost, *_not_restored(state, loop, resume)])
    return f"{text}. Not restored: {missing}. `outrider check-resume` tests whether that matters"


def _restored(state: TrainingState, resume: RestoredLoop) -> Iterator[str]:
    objects = {"model": state.models, "optimizer": state.optimizers, **state.others}
    yield from (kind for kind, named in objects.items() if named and kind != "extra")
    extra = (name for name in objects["extra"] if name not in state.not_in_snapshot)
    if names := [
        "values" if name == PLAIN else str(name)
        for name in extra
        if FRAMEWORK_PREFIX not in str(name)
    ]:
        yield f"extra ({', '.join(names)})"
    if state.data is not None and resume.position is not None:
        yield "data position"
    if (epoch := resume.end.get("counted_epoch")) is not None:
        yield f"epoch {epoch}"
    if not resume.is_resharded:
        yield "random generators"


def _not_restored(state: TrainingState, loop: LoopState, resume: RestoredLoop) -> Iterator[str]:
    if resume.is_resharded:
        yield "the ranks' random generators"
    if state.not_in_snapshot:
        yield f"`extra` ({', '.join(map(str, state.not_in_snapshot))}), which was not saved"
    positions = loader_positions.positions_in(resume.position)
    workers: int = getattr(state.data, "num_workers", 0)
    are_kept = any("workers" in order for order in loop.orders)
    if not are_kept and any(workers or "_snapshot" in position for position in positions):
        yield "the random generators of the loader's workers"
    if any(map(is_replayed, positions)):
        yield "the state of the stream, which is read again up to its position"
    if not loop.repeats_gap and not ("next" in resume.moments and resume.has_random_state):
        yield f"what the script did after step {resume.step}, which was not recorded"
    if loop.framework:
        if state.data is None and not loop.repeats_gap:
            yield "random numbers that the data set and its collator drew for the next batch"
        yield "the script's other variables"
    elif state.data is None and state.given_data is not None:
        yield "a position in the data, so a loop that returns to the saved epoch must skip batches"
        yield "the script's other variables"
    elif state.data is None or resume.position is None:
        yield "a position in the data; the script's other variables"
    else:
        yield "the script's other variables, such as the index of `enumerate(loader)`"
