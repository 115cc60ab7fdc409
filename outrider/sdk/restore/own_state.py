"""Assemble a rank's resume state: a shard, possibly a replica's, and its RNG and loader state."""

from outrider.sdk.log import warn_once
from outrider.sdk.restore.collectives import (
    all_reduce_max,
    all_reduce_min_max,
    on_all_ranks,
)
from outrider.sdk.restore.saved_state import SavedState
from outrider.sdk.settings import RankIdentity
from outrider.sdk.state.frozen import tensor_bytes, thaw
from outrider.sdk.state.loop_state import MOMENTS, Moment, RestoredLoop, StepEndState, read_moments
from outrider.sdk.state.randomness import RandomGenerators
from outrider.snapshots.errors import RestoreError
from outrider.snapshots.fixed_size import name_of
from outrider.snapshots.layout import job_folder
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.rank_states import Parts, RankStates
from outrider.snapshots.replicas import find_lost_objects
from outrider.snapshots.shard import ShardContents


def find_own_state(
    identity: RankIdentity,
    saved: SavedState,
    contents: ShardContents,
    states: RankStates,
    generators: RandomGenerators,
) -> tuple[RestoredLoop, Parts]:
    """Return what was recorded around the saved step, and this rank's own parts. Collective.

    Raises:
        RestoreError: the shard's record cannot be read.
    """
    tree, facts, _ = contents
    in_shard = {name: tensor_bytes(tensor) for name, tensor in tree.get("loop", {}).items()}
    is_own = facts.get("slot", identity.slot) == identity.slot
    own = states.find(saved.step, facts.get("held", {}), facts.get("timeline", 0))
    recorded = own.get("end")
    own |= in_shard if is_own else {}
    own = own if in_shard and "end" in own else {}
    try:
        if own and recorded and thaw(recorded).items() >= thaw(own["end"]).items():
            own["end"] = recorded  # it has grown since the copy was made
        end: StepEndState = (
            thaw((own or in_shard)["end"]) if in_shard else {"epoch": facts["sampler_epoch"]}
        )
        position = thaw(end["position"]) if "position" in end else tree.get("data")
        # A replica's schedulers and counters are this rank's too; its generators are not.
        moments = {
            name: Moment(moment.at, {}, moment.small)
            for name, moment in read_moments(in_shard).items()
        }
        moments |= read_moments(own)
    except ValueError as error:
        raise RestoreError(f"step {saved.step}: the state of its loop: {error}") from None
    is_gone = bool(in_shard and not own) and any("loader" not in kind for kind in end["random"])
    if in_shard and not own:
        _report_lost_objects(identity, facts)
        alike = saved.same_random(identity.slot)
        if is_gone:
            end["random"] = generators.substitute(end["random"], alike, saved.step + 1)
        end["ahead"] = [end["random"]] * len(end.get("ahead", ()))
        if "torch" not in alike:
            end["orders"] = []
    world = identity.world
    gone = all_reduce_min_max(identity.slot if is_gone else -1, world)[1]
    lost = [f"the random state of rank {gone}, and of any rank lost with it"] if gone >= 0 else []
    has_seen_gap = "next" in own
    unchanged = _judge_gap(identity, moments["next"] if has_seen_gap else None)
    if unchanged and own:
        moments.setdefault("next", unchanged)
        has_seen_gap = True
    # Ranks that set their schedulers differently would drift apart.
    common = [name for name in ("next", "pass") if on_all_ranks(name in moments, world)]
    has_rng_state = on_all_ranks(has_seen_gap or generators.reseeds or is_gone, world)
    moments = {name: moments[name] for name in common}
    return RestoredLoop(saved.step, position, end, moments, has_rng_state, lost=lost), own


def recorded_end(step: int, contents: ShardContents, states: RankStates) -> StepEndState:
    """Return the newest record of a step's end; empty: none can be read."""
    tree, facts, _ = contents
    own = states.find(step, facts.get("held", {}), facts.get("timeline", 0))
    try:
        end: StepEndState = thaw(own.get("end") or tensor_bytes(tree["loop"]["end"]))
    except KeyError, ValueError:  # `find_own_state` reports the damage
        return {}
    return end


def _report_lost_objects(identity: RankIdentity, facts: ShardFacts) -> None:
    """Name the small objects that this rank takes from a replica, although its own differed."""
    assert identity.root is not None
    folder = job_folder(identity.root, identity.job)
    replica = facts.get("slot", identity.slot)
    lost = find_lost_objects(folder, identity.slot, replica, facts.get("held", {}))
    if names := [name_of(key) for key in lost if not key.startswith("data")]:
        warn_once(
            "objects gone",
            f"the resume is not exact: rank {identity.slot} had its own {', '.join(names)}, which "
            f"is gone. It continues with that of rank {replica}. always_copy=True keeps it",
        )


def _judge_gap(identity: RankIdentity, own: Moment | None) -> Moment | None:
    """Combine what the ranks know of the script's code after the step. Collective.

    Returns:
        What a rank that was lost after the step would have recorded, if the others show it. They do
        if that code changed nothing on any of them, and one of them is rank 0, on which scripts run
        their extra work.
    """
    has_changed = own is not None and bool(own.random or own.small)
    at = MOMENTS.index(own.at) if own is not None and identity.slot == 0 else -1
    any_has_changed, at = all_reduce_max([has_changed, at], identity.world)
    return None if any_has_changed or at < 0 else Moment(MOMENTS[at], {}, {})
