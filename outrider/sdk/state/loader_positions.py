"""Fit a position of torchdata's `StatefulDataLoader` to other workers, batches or ranks.

With a data set that has an index, a position is the sampler's, whatever process loads the samples.
A stream's position is kept by each worker, and cannot be divided in another way. The keys are those
of torchdata 0.8 to 0.11 (`stateful_dataloader.py` and `sampler.py`).
"""

import math
from collections.abc import Callable, Mapping
from fractions import Fraction
from typing import Any, Final

from outrider.snapshots.errors import RestoreError
from outrider.snapshots.shard import StateDict
from outrider.snapshots.value_types import take_apart, with_content

#: What the positions with and without workers have in common.
_SAMPLER_KEYS: Final = (
    "_index_sampler_state",
    "_sampler_iter_state",
    "_sampler_iter_yielded",
    "_IterableDataset_len_called",
    "_shared_seed",
)


def is_position(value: Any) -> bool:
    """Return whether this is the position of a `StatefulDataLoader`."""
    return isinstance(value, dict) and "_iterator_finished" in value


def is_within_pass(value: Any) -> bool:
    """Return whether this is such a position, from before the end of the loop over its pass."""
    return is_position(value) and not value["_iterator_finished"]


def batches_of(position: StateDict) -> int:
    """Return how many batches of its pass precede a position."""
    return int(
        _without_workers(position)["_num_yielded"] + position.get("_steps_since_snapshot", 0)
    )


def has_position(value: Any) -> bool:
    """Return whether nested lists and dicts contain such a position."""
    return bool(positions_in(value))


def positions_in(value: Any) -> list[StateDict]:
    """Return such positions in nested lists and dicts."""
    found: list[StateDict] = []
    replace_positions(value, found.append)
    return found


def shuffles_itself(position: StateDict) -> bool:
    """Return whether the loader shuffles all of its data set with a generator of its own."""
    sampler = _without_workers(position)["_sampler_iter_state"] or {}
    return "generator" in sampler.get("sampler_iter_state", {})


def replace_positions(value: Any, replace: Callable[[StateDict], Any]) -> Any:
    """Return nested lists and dicts with `replace(position)` in place of each position."""
    if is_position(value):
        return replace(value)
    is_subclass = isinstance(value, dict | list | tuple) and type(value) not in (dict, list, tuple)
    if is_subclass and (typed := take_apart(value)):
        return with_content(typed, lambda items: replace_positions(items, replace))
    if isinstance(value, dict):
        return {key: replace_positions(inner, replace) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(replace_positions(inner, replace) for inner in value)
    return value


def fitted(position: StateDict, loader: Any) -> StateDict:
    """Return the position of the same next sample, for a loader's workers and batch size.

    Raises:
        RestoreError: the number of workers differs, and they had a state of their own.
    """
    if not is_position(position):
        return position
    workers = _workers(position)
    if is_in_data_set(position):
        if workers != loader.num_workers:
            raise RestoreError(
                f"the data position was saved with num_workers={workers}, and the loader has "
                f"{loader.num_workers}. Each worker of a stream or of a data set with a state has "
                f"a position of its own: set num_workers={workers}. To change it, attach without "
                "`data`, which begins the data again"
            )
        return position
    if "_batch_size" in position:  # a counted loader converts its own
        return position
    plain = _without_workers(position)
    if (samples := _samples(plain)) is not None and loader.batch_size:
        samples = (
            min(samples, len(loader.sampler)) if hasattr(loader.sampler, "__len__") else samples
        )
        batches = math.ceil(samples / loader.batch_size)
        # With `drop_last`, the sampler has also yielded the samples of a batch that was left out.
        if not (loader.drop_last and samples // loader.batch_size == plain["_num_yielded"]):
            plain = _at(plain, batches, samples)
    if workers == loader.num_workers and plain == _without_workers(position):
        return position
    return _with_workers(plain, loader.num_workers, position)


def scaled(position: StateDict, factor: Fraction) -> StateDict | None:
    """Return the position after `factor` times as many batches, rounded down; None: unknown.

    When ranks take turns in one order of the samples, as with `DistributedSampler`, this keeps the
    job's position in that order: the factor is the old global batch over the new one.
    """
    if is_in_data_set(position):
        return None
    plain = _without_workers(position)
    before = plain["_num_yielded"]
    if shuffles_itself(position) or not before:
        return position
    batches = math.floor(before * factor)
    samples = _samples(plain)
    plain = _at(plain, batches, samples and batches * math.ceil(samples / before))
    return _with_workers(plain, _workers(position), position)


def rebatched(position: StateDict, factor: Fraction) -> StateDict:
    """Return a position that counts only batches, for batches of `1 / factor` times the size."""
    if not is_position(position) or _samples(_without_workers(position)) is not None:
        return position
    return scaled(position, factor) or position


def _workers(position: Mapping[str, Any]) -> int:
    return (
        int(position["_snapshot"]["_main_snapshot"]["_num_workers"])
        if "_snapshot" in position
        else position.get("_stream_workers", 0)
    )


def is_in_data_set(position: Mapping[str, Any]) -> bool:
    """Return whether the data set or its iterator holds a part of the position."""
    holders = [position]
    if "_snapshot" in position:
        holders = list(position["_snapshot"]["_worker_snapshots"].values())
    keys = ("fetcher_state", "dataset_state")
    has_state = any((holder or {}).get(key) is not None for holder in holders for key in keys)
    return has_state or bool(position.get("_steps_since_snapshot"))


def _samples(plain: Mapping[str, Any]) -> int | None:
    count: int | None = (plain["_sampler_iter_state"] or {}).get("samples_yielded")
    return count


def _at(plain: StateDict, batches: int, samples: int | None) -> StateDict:
    """Return a position without workers that has other counts."""
    moved = {**plain, "_num_yielded": batches, "_sampler_iter_yielded": batches}
    if samples is not None and samples != _samples(plain):
        sampler = moved["_sampler_iter_state"] = {**plain["_sampler_iter_state"]}
        sampler["samples_yielded"] = samples
        for key in ("sampler_state", "sampler_iter_state"):
            if "yielded" in sampler.get(key, {}):
                sampler[key] = {**sampler[key], "yielded": samples}
    return moved


def _without_workers(position: StateDict) -> StateDict:
    if "_snapshot" not in position:
        return position
    snapshot = position["_snapshot"]
    return {
        **{key: snapshot["_main_snapshot"][key] for key in _SAMPLER_KEYS},
        "_num_yielded": snapshot["_snapshot_step"],
        "fetcher_state": None,
        "dataset_state": None,
        "_iterator_finished": position["_iterator_finished"],
    }


def _with_workers(plain: StateDict, workers: int, original: Mapping[str, Any]) -> StateDict:
    if not workers:
        return plain
    before = original.get("_snapshot", {}).get("_main_snapshot", {})
    main = {key: plain[key] for key in _SAMPLER_KEYS}
    main |= {"_num_workers": workers, "_base_seed": before.get("_base_seed", plain["_num_yielded"])}
    snapshot = {
        "_snapshot_step": plain["_num_yielded"],
        "_last_yielded_worker_id": workers - 1,
        "_main_snapshot": main,
        "_worker_snapshots": {},
    }
    return {
        "_snapshot": snapshot,
        "_steps_since_snapshot": 0,
        "_iterator_finished": plain["_iterator_finished"],
    }


def length_of(loader: Any) -> int | None:
    """Return the batches in a pass; None: the loader has no length, as a stream."""
    try:
        return len(loader)
    except TypeError, NotImplementedError:
        return None
