"""Find what the ranks of a snapshot do not have in common (`outrider.snapshots.fixed_size`).

Each new rank compares its share of the old slots with one reference, so none reads all shards. A
slot without a shard had the parameters, optimizer state and data position of its replica. Its small
objects are in the job's folder `ranks`, unless they were lost with its node.
"""

import json
from collections.abc import Collection, Iterable
from typing import Any, Final

from outrider.sdk.restore.old_shards import OldShard, OldShards, named_tensors
from outrider.sdk.state import loader_positions, rank_description
from outrider.sdk.state.frozen import tensor_bytes, thaw
from outrider.sdk.state.loop_state import StepEndState
from outrider.sdk.state.training_state import TrainingState
from outrider.snapshots import fixed_size
from outrider.snapshots.rank_states import RankStates
from outrider.snapshots.replicas import find_lost_objects

#: Keys of a shard's tree that have no attached objects.
_NO_OBJECTS: Final = ("loop", "data", "rng")


class CommonState:
    """Compares old slots. What the new job has not attached is not loaded, and not compared.

    Attributes:
        has_compared: the small objects of two old ranks were at hand.
    """

    def __init__(self, shards: OldShards, state: TrainingState) -> None:
        self._shards = shards
        self._state = state
        self._reference = shards.of(0)
        self.has_compared = False

    def find_obstacle(self, slots: Iterable[int]) -> str | None:
        """Return an object of these slots that cannot be resharded; None: there is none.

        Raises:
            RestoreError, ValueError: a file cannot be read.
        """
        reference = self._reference
        if reference.facts.get("fragments"):
            return fixed_size.MASTERS
        end = _end_in(reference)
        first = self._describe(reference, end) | self._describe_reference(end)
        # Of an optimizer only the rates are among the small objects.
        small = {f"{kind}/{name}" for kind, name in end.get("small", {}) if kind != "optimizer"}
        compared = {id(reference)}
        if obstacle := fixed_size.find_obstacle(first, first):
            return obstacle
        for slot in slots:
            shard = self._shards.of(slot)
            if id(shard) not in compared and (obstacle := self._compare_shard(shard, small)):
                return obstacle
            compared.add(id(shard))
            if slot == reference.facts.get("slot", 0):
                continue
            if (own := self._end_of(slot)) is None:
                if obstacle := self._find_lost_object(slot, first):
                    return obstacle
                continue
            self.has_compared = True
            if obstacle := fixed_size.find_obstacle(first, self._describe(shard, own)):
                return obstacle
        return None

    def _find_lost_object(self, slot: int, loaded: Collection[str]) -> str | None:
        """Return an object that is known to have differed on a slot whose record is gone."""
        facts = self._shards.of(slot).facts
        folder = self._shards.snapshot.folder.parent
        lost = find_lost_objects(folder, slot, facts.get("slot", slot), facts.get("held", {}))
        return next((key for key in lost if key in loaded), None)

    def _end_of(self, slot: int) -> StepEndState | None:
        """Return what an old slot had recorded at the step's end; None: it is gone."""
        shard = self._shards.of(slot)
        if shard.facts.get("slot", slot) == slot:
            return _end_in(shard)
        snapshot = self._shards.snapshot
        parts = RankStates(snapshot.folder.parent, slot).published(
            snapshot.step, shard.facts.get("held", {}), shard.facts.get("timeline", 0)
        )
        return thaw(parts["end"]) if "end" in parts else None

    def _describe(self, shard: OldShard, end: StepEndState) -> dict[str, str]:
        small = {key: value for key, value in end.get("small", {}).items() if self._has(*key)}
        found = rank_description.describe_small(self._state, small)
        if self._state.data is not None:
            found |= rank_description.describe_data(_position(shard, end), end)
        return found

    def _describe_reference(self, end: StepEndState) -> dict[str, str]:
        """Describe a data position that is the same on all old ranks, and fits no others."""
        reference = self._reference
        if self._state.data is None or (position := _position(reference, end)) is None:
            return {}
        if self._shards.world == 1 and any(
            map(loader_positions.shuffles_itself, loader_positions.positions_in(position))
        ):
            return {fixed_size.OWN_ORDER: ""}
        # Ranks that share a layer read the same batches, so their number says nothing of the data.
        is_cut_across = any(
            extent[1][1:] != tuple(mark["shape"][1:])
            for name, mark in reference.parts.items()
            if (extent := reference.extent(name))
        )
        facts = reference.facts
        if facts["rng"]["mode"] == "saved" and (facts.get("takes_any_rng") or is_cut_across):
            return {fixed_size.MESH: ""}
        return {}

    def _has(self, kind: str, name: object) -> bool:
        return kind != "extra" or name in self._state.others["extra"]

    def _compare_shard(self, shard: OldShard, small: set[str]) -> str | None:
        """Compare all objects in a shard but the `small` ones with the reference's."""
        reference = self._reference
        buffers = set(shard.facts.get("buffers", ()))
        for kind in sorted((shard.tree.keys() | reference.tree.keys()).difference(_NO_OBJECTS)):
            own, first = (_objects(each.tree.get(kind)) for each in (shard, reference))
            for name in {**first, **own}:
                key = f"{kind}/{name}"
                if key in small or rank_description.is_report(key) or not self._has(kind, name):
                    continue
                if _structure(own.get(name)) != _structure(first.get(name)):
                    return key
                tensors = [tensor for tensor, _ in named_tensors(own[name])]
                exempt = rank_description.interchangeable(self._state, tensors, buffers)
                for tensor in tensors:
                    if tensor not in exempt and (obstacle := self._compare_tensor(shard, tensor)):
                        return obstacle
        return None

    def _compare_tensor(self, shard: OldShard, name: str) -> str | None:
        """Compare a tensor, or a part of it, with the one that the new ranks would load."""
        source = self._reference
        if (extent := shard.extent(name)) is not None:
            if not all(extent[1]):  # more ranks than rows
                return None
            slots = self._shards.slots_with(name, *extent)
            if not slots or (source := self._shards.of(slots[0])).extent(name) != extent:
                return fixed_size.MESH
        if source.holder_of(name) is shard.holder_of(name):
            return None
        return None if _has_same_bits(source.tensor(name), shard.tensor(name)) else name


def _end_in(shard: OldShard) -> StepEndState:
    loop = shard.value("loop")
    end: StepEndState = thaw(tensor_bytes(loop["end"])) if loop else {}
    return end


def _position(shard: OldShard, end: StepEndState) -> Any:
    return thaw(end["position"]) if "position" in end else shard.value("data")


def _objects(encoded: Any) -> dict[Any, Any]:
    """Return the encoded objects of one kind by their names."""
    if isinstance(encoded, dict) and "$map" in encoded:
        return {str(key) if isinstance(key, dict) else key: item for key, item in encoded["$map"]}
    return encoded if isinstance(encoded, dict) else {"main": encoded}


def _structure(encoded: Any) -> str:
    """Return an encoded object without the offsets of its parts, and in a fixed order."""

    def plain(value: Any) -> Any:
        if isinstance(value, list):
            return list(map(plain, value))
        if not isinstance(value, dict):
            return value
        if "$map" in value:
            return {json.dumps(key): plain(item) for key, item in value["$map"]}
        return {
            key: plain(item)
            for key, item in value.items()
            if key != "offset" or "$part" not in value
        }

    return json.dumps(plain(encoded), sort_keys=True)


def _has_same_bits(first: Any, second: Any) -> bool:
    import torch

    if (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    return not first.numel() or bool(
        first.reshape(-1).view(torch.uint8).equal(second.reshape(-1).view(torch.uint8))
    )
