"""Detect conditions that an exact resume depends on, beyond the state that is restored."""

from collections.abc import Iterator
from typing import Any

from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.manifest import ShardFacts


def open_conditions(state: TrainingState, saved: ShardFacts) -> Iterator[str]:
    """Yield what completes "the resume is exact only if", as the first step after it begins."""
    if saved.get("overwritten"):
        yield (
            "training was to go on with the parameters that the script wrote after the saved step; "
            "if it had swapped in an average for an evaluation, the job continues from that average"
        )
    if "run" in saved and (frozen := state.frozen_count()) != saved.get("frozen", 0):
        yield (
            f"the script freezes and releases parameters as before: {frozen} have `requires_grad` "
            f"off, and {saved.get('frozen', 0)} had it when the step was saved. Code for earlier "
            "epochs does not run again: write `if epoch >= k`, not `==`"
        )
    if any(map(_regroups_gradients, state.given_models.values())):
        yield (
            "the order of sums does not matter: DDP groups the gradients of its first pass in "
            "another way than later ones, which changes last bits. `find_unused_parameters=True` "
            "keeps one order"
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
