"""Adapt a rank's restored state when the world size differs from the snapshot's."""

import hashlib
from fractions import Fraction
from typing import Any

from outrider.sdk.log import info
from outrider.sdk.restore.collectives import all_reduce_min_max
from outrider.sdk.restore.resharding import OldShards
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state import loader_positions
from outrider.sdk.state.frozen import tensor_bytes, thaw
from outrider.sdk.state.loop_state import RestoredLoop, StepEndState
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.restore import SnapshotSet
from outrider.snapshots.shard import ShardContents, StateDict


def resume_on_other_world(
    identity: RankIdentity,
    snapshot: SnapshotSet,
    contents: ShardContents,
    state: TrainingState,
    generators: RandomGenerators,
    *,
    is_framework: bool,
) -> tuple[StateDict, RestoredLoop]:
    """Return this rank's tree and the state of its loop, and log what changes. Collective.

    The loop continues at the end of the saved step. What the script did after that runs again.

    Args:
        contents: of one of the old ranks' shards.
        is_framework: the data position has a framework's counters too, which must be kept.

    Raises:
        RestoreError: the snapshot cannot be divided among these ranks.
    """
    old_world = snapshot.manifest["world_size"]
    factor = Fraction(old_world, identity.world)
    alike = _alike_on_all_ranks(generators, identity.world)
    loop = contents.tree.get("loop", {})
    try:
        with OldShards(snapshot) as shards:
            tree = shards.reshard(contents, state)
            is_common = shards.have_same_position()
        end: StepEndState = thaw(tensor_bytes(loop["end"])) if loop else {}
        position = thaw(end["position"]) if "position" in end else tree.get("data")
    except (RestoreError, ValueError) as error:
        raise RestoreError(
            f"{snapshot.folder} was saved by {old_world} ranks, and this job has "
            f"{identity.world}: {error}"
        ) from None
    end.setdefault("epoch", contents.facts["sampler_epoch"])
    end["ahead"] = []
    if end.get("random"):
        end["random"] = generators.substitute(end["random"], alike, snapshot.step + 1)
    position, what = _position(position, factor, is_common=is_common or is_framework)
    info(
        f"step {snapshot.step} was saved by {old_world} ranks, and continues on {identity.world}. "
        "Parameters, optimizer state, scheduler and step are kept, and the ranks draw other random "
        f"numbers. With the same batch on each rank, the global batch is {1 / factor} of what it "
        f"was, and the learning rate is not adjusted. {what}",
        always=identity.slot == 0,
    )
    return tree, RestoredLoop(
        snapshot.step, position, end, {}, has_random_state=False, is_exact=False
    )


def _position(position: Any, factor: Fraction, *, is_common: bool) -> tuple[Any, str]:
    """Return the data position for the new ranks, and a sentence that describes it."""
    begins_again = "The data position cannot be divided anew: this epoch's data begins again"
    if position is None:
        return None, "No data position was saved"
    if not loader_positions.has_position(position):
        if is_common:
            return position, "The data position is loaded as it was saved"
        return None, begins_again
    results = []

    def scale(found: StateDict) -> StateDict:
        results.append((found, moved := loader_positions.scaled(found, factor)))
        return moved or {}  # torchdata begins a new pass with an empty state

    position = loader_positions.replace_positions(position, scale) or None
    if any(moved is None for _, moved in results):
        return position, begins_again
    if all(moved is found for found, moved in results):
        return position, "Each rank continues at the data position of one of the old ranks"
    return position, (
        "The epoch continues at the same place in the order of a distributed sampler; less than "
        "one global batch is repeated"
    )


def _alike_on_all_ranks(generators: RandomGenerators, world: int) -> list[str]:
    """Return the kinds of generators that the script has seeded alike on all ranks. Collective."""
    digests = generators.digests()
    alike = []
    for kind in ("torch", "python", "numpy", "cuda"):
        digest = hashlib.blake2b(digests.get(kind, "").encode(), digest_size=7).digest()
        lowest, highest = all_reduce_min_max(int.from_bytes(digest), world)
        alike += [kind] * (lowest == highest)
    return alike
