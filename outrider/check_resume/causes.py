"""The likely cause of a difference between two runs, from the parts that differ."""

from collections.abc import Sequence

from outrider.protocol.resume_trace import (
    EPOCH,
    INPUTS,
    LEARNING_RATE,
    LOSS,
    MODEL,
    OPTIMIZER,
    RANDOM_PREFIX,
    UNATTACHED_PREFIX,
)


def likely_cause(parts: Sequence[str]) -> str:
    """Return why a resumed job differs in these parts.

    The rules are in the order of a step: a part explains those that are computed from it.
    """
    unattached = [part for part in parts if part.startswith(UNATTACHED_PREFIX)]
    names = ", ".join(part.removeprefix(UNATTACHED_PREFIX) for part in unattached)
    if EPOCH in parts:
        return (
            "the restored epoch has another number of batches left: the loader has no position, "
            "or begins a new pass after it has loaded one"
        )
    if unattached and INPUTS not in parts:
        return f"{names} is not attached, and starts over: pass it to `attach`"
    if INPUTS in parts:
        return (
            "the model gets other batches: the data position is not restored, or the data set "
            "draws random numbers that are not saved (in worker processes, in a shuffle buffer)"
            + (f", or {names} has to be attached" if unattached else "")
        )
    if LEARNING_RATE in parts or "scheduler" in parts:
        return (
            "the learning rate depends on something that starts over: a scheduler that is not "
            "attached, a metric of the epoch, or the index from `enumerate(loader)`, which "
            "`run.enumerate(loader)` continues"
        )
    if random := [part for part in parts if part.startswith(RANDOM_PREFIX)]:
        return (
            f"the {random[0]} differs: code that draws random numbers between two steps, such as "
            "an evaluation, was skipped or ran twice"
        )
    if others := [part for part in parts if part not in (LOSS, MODEL, OPTIMIZER)]:
        return (
            f"the state in `{others[0]}` is not restored, or depends on code between two steps or "
            "on a variable that is not saved"
        )
    if LOSS in parts:
        return (
            "the inputs are the same, so the loss depends on a value that is not saved, or the "
            "weights are changed between two steps: put such values in `extra`"
        )
    return (
        "the loss is the same and the update is not: the gradients are summed in another order "
        "(DDP regroups them after its first pass), or the update depends on a value that is not "
        "saved"
    )


def nondeterminism_cause(parts: Sequence[str]) -> str:
    """Return why two undisturbed runs differ in these parts."""
    if INPUTS in parts or f"{RANDOM_PREFIX}torch" in parts:
        return "a random generator is not seeded; with a seed the check is much stricter"
    return "kernels that are not deterministic; see torch.use_deterministic_algorithms"
