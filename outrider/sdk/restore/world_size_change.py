"""Restore the snapshot of another number of ranks, or refuse it on all ranks."""

import contextlib
import hashlib
from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any

from outrider.sdk.log import info
from outrider.sdk.restore.collectives import (
    all_reduce_max,
    first_reason,
    has_process_group,
    on_all_ranks,
)
from outrider.sdk.restore.common_state import CommonState
from outrider.sdk.restore.old_shards import OldShards, old_slots
from outrider.sdk.restore.resharding import reshard
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state import loader_positions, rank_description
from outrider.sdk.state.frozen import tensor_bytes, thaw
from outrider.sdk.state.loop_state import RestoredLoop, StepEndState
from outrider.sdk.state.plain_values import FRAMEWORK_PREFIX, PLAIN
from outrider.sdk.state.randomness import RandomGenerators
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots import fixed_size
from outrider.snapshots.errors import RestoreError, SnapshotError
from outrider.snapshots.layout import first_run_of
from outrider.snapshots.restore import EXPORT_ADVICE, SnapshotSet
from outrider.snapshots.shard import ShardContents, StateDict


class WorldSizeChange:
    """One rank's restore of a snapshot that another number of ranks has saved.

    Args:
        is_framework: an integration has attached the objects, so the script cannot leave one out.
    """

    def __init__(
        self,
        identity: RankIdentity,
        snapshot: SnapshotSet,
        state: TrainingState,
        generators: RandomGenerators,
        *,
        is_framework: bool,
    ) -> None:
        self._identity = identity
        self._snapshot = snapshot
        self._state = state
        self._generators = generators
        self._is_framework = is_framework
        self._old_world = snapshot.manifest["world_size"]

    def restore(
        self, contents: ShardContents, load: Callable[[StateDict, RestoredLoop], None]
    ) -> RestoredLoop:
        """Load this rank's state, log what changes, and return the state of its loop. Collective.

        The loop continues at the end of the saved step. What the script did after that runs again.

        Args:
            contents: of one of the old ranks' shards.
            load: loads a tree, or raises RestoreError on all ranks.

        Raises:
            RestoreError: on all ranks, if the snapshot cannot be divided among them.
        """
        tree, facts, _ = contents
        step = self._snapshot.step
        end, position = self._divide(tree)
        end.setdefault("epoch", facts["sampler_epoch"])
        end["ahead"] = []
        self._renew_random(contents, end)
        left_out = [name for name in tree["extra"] if name not in self._state.others["extra"]]
        for name in left_out:
            del tree["extra"][name]
        world = self._identity.world
        takes_turns = self._is_framework or hasattr(self._state.sampler, "num_replicas")
        position, what = _position(position, self._old_world, world, takes_turns=takes_turns)
        resume = RestoredLoop(step, position, end, {}, has_random_state=False, is_resharded=True)
        try:
            load(tree, resume)
        except RestoreError as error:
            raise self._refusal(str(error)) from None
        if names := [str(name) for name in left_out if not str(name).startswith(FRAMEWORK_PREFIX)]:
            what += f". Not attached, and so not loaded from `extra`: {', '.join(names)}"
        info(
            f"step {step} was saved by {self._old_world} ranks, and continues on "
            f"{self._identity.world}. Parameters, optimizer state, scheduler and step are kept, "
            "and the ranks draw other random numbers. With the same batch on each rank, the global "
            f"batch is {Fraction(world, self._old_world)} of what it was, and the learning rate is "
            f"not adjusted. {what}",
            always=self._identity.slot == 0,
        )
        return resume

    def _divide(self, tree: StateDict) -> tuple[StepEndState, Any]:
        """Put this rank's parts into a tree; return its step's end and data position."""
        identity = self._identity
        if identity.world > 1 and not has_process_group(identity.world):
            raise self._refusal("without a process group its ranks cannot be compared")
        slots = old_slots(identity.slot, identity.world, self._old_world)
        obstacle = rank_description.find_own_obstacle(self._state)
        why = ""
        has_compared = False
        end: StepEndState = {}
        position = None
        try:
            with OldShards(self._snapshot) as shards:
                common = CommonState(shards, self._state)
                obstacle = obstacle or common.find_obstacle(slots)
                has_compared = common.has_compared
                if obstacle is None:
                    reshard(shards, tree, self._state)
            if loop := tree.get("loop"):
                end = thaw(tensor_bytes(loop["end"]))
            if self._state.data is not None:
                position = thaw(end["position"]) if "position" in end else tree.get("data")
        except (RestoreError, ValueError) as error:
            why = str(error)
        self._refuse_on_all_ranks(obstacle, why)
        if on_all_ranks(not has_compared, identity.world) and identity.world > 1:
            self._refuse_on_all_ranks(self._find_difference_here(end, position))
        return end, position

    def _find_difference_here(self, end: StepEndState, position: Any) -> str | None:
        """Return an object in which the new ranks differ before they load. Collective.

        The snapshot of one rank cannot show that the script gives each rank a state of its own.
        """
        state = self._state
        small = state.small.capture()
        own = rank_description.describe_small(state, small)
        if self._old_world == 1:
            with contextlib.suppress(SnapshotError, RuntimeError):  # it has no state before a step
                own |= rank_description.describe_large(state, small)
            own |= rank_description.describe_trained(state, self._identity.world)
        if position is not None:
            now = self._generators.digests()
            sources = rank_description.order_sources(end)
            own[rank_description.ORDER] = " ".join(now.get(kind, "") for _, kind in sources)
            # Asking torchdata's loaders, or a framework's, would begin a pass.
            if not (self._is_framework or loader_positions.has_position(position)):
                own |= rank_description.describe_data(state.record_step_end()[0], {})
        own.pop(fixed_size.MESH, None)  # any layout can be loaded
        return next(iter(sorted(own.keys() - self._alike(own))), None)

    def _alike(self, digests: Mapping[str, str]) -> set[str]:
        """Return the keys that have the same digest on all ranks. Collective."""
        world = self._identity.world
        (count,) = all_reduce_max([len(digests)], world)
        keys = sorted(digests)
        texts = [f"{key} {digests[key]}" for key in keys] + [""] * (count - len(keys) + 1)
        own = [int.from_bytes(hashlib.blake2b(x.encode(), digest_size=7).digest()) for x in texts]
        both = all_reduce_max([*own, *(-number for number in own)], world)
        return {key for at, key in enumerate(keys) if both[at] == -both[len(own) + at]}

    def _refuse_on_all_ranks(self, obstacle: str | None, why: str = "") -> None:
        """Raise RestoreError if any rank has found an obstacle, or has another reason."""
        slot = self._identity.slot
        world = self._identity.world
        if obstacle := first_reason(obstacle or "", slot, world):
            raise self._refusal(fixed_size.explain(obstacle), self._other_way(obstacle))
        if why := first_reason(why, slot, world):
            raise self._refusal(why)

    def _other_way(self, obstacle: str) -> str:
        """Return how a script can go on without an object's saved state; empty: it cannot."""
        kind, _, name = obstacle.partition("/")
        if kind == "data" and not self._is_framework:
            return ". To begin the data again, attach without `data` in one start"
        if kind == "extra" and not name.startswith(FRAMEWORK_PREFIX):
            what = "all plain values" if name.startswith(PLAIN) else "it"
            return f". To let it start over, leave {what} out of `extra` in one start"
        return ""

    def _refusal(self, why: str, other_way: str = "") -> RestoreError:
        """Return the error, and record for the launchers which size the job needs."""
        folder = self._snapshot.folder
        if self._identity.slot == 0:
            with contextlib.suppress(OSError):  # then they try this size again
                size = fixed_size.FixedSize(self._old_world, why)
                fixed_size.write_fixed_size(first_run_of(folder.parent)[0], size)
        return RestoreError(
            f"{folder} was saved by {self._old_world} ranks, and this job has "
            f"{self._identity.world}, but {why}: {EXPORT_ADVICE}{other_way}"
        )

    def _renew_random(self, contents: ShardContents, end: StepEndState) -> None:
        """Give an old rank's generators only to those that the script seeds alike. Collective."""
        generators = self._generators
        contents.tree.pop("rng", None)  # of format 1
        if not contents.facts.get("seeds"):
            generators.seeds = {}
        alike = self._alike(generators.digests())
        if saved := end.get("random"):
            # Rank 0 keeps those of its loaders: Accelerate sends them to the others.
            own = set() if self._identity.slot == 0 else {x for x in saved if "loader" in x} - alike
            kept = {kind: state for kind, state in saved.items() if kind not in own}
            end["random"] = generators.substitute(kept, alike, self._snapshot.step + 1)


def _position(position: Any, old_world: int, world: int, *, takes_turns: bool) -> tuple[Any, str]:
    """Return the data position for the new ranks, and a sentence that describes it.

    Args:
        takes_turns: the ranks are known to take turns in one order of the samples.
    """
    if position is None:
        return None, "No data position is loaded"
    factor = Fraction(old_world, world)
    found = loader_positions.positions_in(position)
    if all(loader_positions.scaled(each, factor) is each for each in found):
        return position, "The data position, which all ranks had in common, is loaded as it was"
    moved = loader_positions.replace_positions(
        position, lambda each: loader_positions.scaled(each, factor)
    )
    if not takes_turns:
        return moved, (
            "No distributed sampler is attached, so only the share of the epoch that is done is "
            "kept: unless the ranks take turns in one order, the rest of this epoch repeats some "
            "samples and leaves others out"
        )
    return moved, (
        "The epoch continues at the same place in the order of a distributed sampler; less than "
        "one global batch is repeated"
    )
