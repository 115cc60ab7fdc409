"""What the attached objects need for an exact resume, beyond the state that is restored."""

import sys
from collections.abc import Iterator
from typing import Any, Final

from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.training_state import TrainingState
from outrider.sdk.state.twisters import TorchState
from outrider.snapshots.manifest import ShardFacts

#: Module and name of the classes of generators that a script can make for itself.
_GENERATORS: Final = {
    ("torch._C", "Generator"),
    ("numpy.random._generator", "Generator"),
    ("numpy.random.mtrand", "RandomState"),
    ("random", "Random"),
}


def open_conditions(
    state: TrainingState, generators: RandomGenerators, saved: ShardFacts
) -> Iterator[str]:
    """Yield what completes "the resume is exact only if", as the first step after it begins."""
    if saved.get("overwritten"):
        yield (
            "training was to go on with the parameters that the script wrote after the saved step; "
            "if it had swapped in an average for an evaluation, the job continues from that average"
        )
    if "run" in saved and saved["run"].get("changes_between_steps"):
        yield (
            "what the script changes in parameters or optimizer between two steps (clipping, a "
            "target network) runs again: the saved step lacks it. Move it into `run.step()`"
        )
    if "run" in saved and (frozen := state.frozen_count()) != saved.get("frozen", 0):
        yield (
            f"the script freezes and releases parameters as before: {frozen} have `requires_grad` "
            f"off, and {saved.get('frozen', 0)} had it when the step was saved. Code for earlier "
            "epochs does not run again: write `if epoch >= k`, not `==`"
        )
    if _lacks_scheduler(state):
        yield (
            "the learning rate follows from the step's number: the optimizer has a scheduler that "
            "was not attached, and starts again; pass it as `scheduler=`"
        )
    if names := _generators_of_script(generators):
        yield (
            f"the script's own random generator ({', '.join(names)}) is not used in training, or "
            "is saved by an object in `extra`"
        )
    if any(map(_regroups_gradients, state.given_models.values())):
        yield (
            "the order of sums does not matter: DDP groups the gradients of its first pass in "
            "another way than later ones, which changes last bits. `find_unused_parameters=True` "
            "keeps one order"
        )
    small = state.small.capture()
    if large := [name for name in state.others["extra"] if ("extra", name) not in small]:
        yield (
            f"`extra` ({', '.join(large)}) changes only inside `run.step()`: an update between two "
            "steps may be missing"
        )


def _lacks_scheduler(state: TrainingState) -> bool:
    """Return whether one of torch's schedulers has marked an optimizer, and none is attached."""
    others = state.others
    if others["scheduler"] or any(hasattr(one, "last_epoch") for one in others["extra"].values()):
        return False
    groups = (getattr(one.inner, "param_groups", ()) for one in state.optimizers.values())
    return any("initial_lr" in group for each in groups for group in each)


def _generators_of_script(recorded: RandomGenerators) -> list[str]:
    """Return the script's global variables that hold a generator which is not recorded.

    Local ones are not looked at: to read a frame's variables keeps their values alive.
    """
    known = {id(one.generator) for one in recorded.of_loaders if isinstance(one, TorchState)}
    return sorted(
        name
        for name, one in list(vars(sys.modules["__main__"]).items())
        if (type(one).__module__, type(one).__name__) in _GENERATORS and id(one) not in known
    )


def _regroups_gradients(model: Any) -> bool:
    """Return whether DDP's next pass uses the buckets that it rebuilds after its first.

    A sum of two terms has one value in any order. Source: `Reducer::should_rebuild_buckets` in
    torch's `reducer.hpp`.
    """
    model = getattr(model, "_orig_mod", model)
    if not hasattr(model, "_has_rebuilt_buckets") or not hasattr(model, "reducer"):
        return False
    return bool(
        (model.static_graph or not model.find_unused_parameters)
        and model.process_group.size() > 2
        and not any(model.reducer.get_backward_stats())
    )
