"""Find the loaders that feed a script's steps beside the attached one."""

import ast
from collections.abc import Iterator
from typing import Any

from outrider.sdk.state.held_generators import held_instances
from outrider.sdk.state.script_loops import running_loops
from outrider.sdk.state.training_state import TrainingState


class OtherLoaders:
    """Compares the iterators of a script before and after a step.

    Args:
        values: what the script's variables reach, by name.
    """

    def __init__(self, state: TrainingState, values: list[tuple[str, Any]]) -> None:
        from torch.utils.data.dataloader import DataLoader, _BaseDataLoaderIter

        self._classes = (DataLoader, _BaseDataLoaderIter)
        self._attached = [state.data, *state.others["extra"].values()]
        heads = [loop.node.iter for loop in running_loops() if isinstance(loop.node, ast.For)]
        looped = {ast.unparse(node) for head in heads for node in ast.walk(head)}
        # The iterator of a `for` is in no variable.
        self._looped = [
            (name, value)
            for name, value in values
            if name in looped and issubclass(type(value), DataLoader)
        ]
        self._iterators = [
            (name, iterator, getattr(iterator, "_num_yielded", 0))
            for name, value in values
            if hasattr(type(value), "__next__")
            for iterator in held_instances((_BaseDataLoaderIter,), value)
        ]

    def unsaved(self) -> Iterator[str]:
        """Yield the names of those that the step has read, and whose position is not saved."""
        read = [
            (name, iterator)
            for name, iterator, count in self._iterators
            if getattr(iterator, "_num_yielded", 0) != count
        ]
        if not read and not self._looped:
            return
        saved = held_instances(self._classes, *self._attached)
        for name, value in (*self._looped, *read):
            if not any(_is_part(value, other) for other in saved):
                yield name


def _is_part(value: Any, saved: Any) -> bool:
    """Return whether a loader or iterator is the saved one, its iterator, or wraps it."""
    members = vars(saved)
    if value is saved or any(member is saved for member in vars(value).values()):
        return True
    if members.get("_iterator") is not None:
        return value is members["_iterator"]
    dataset = vars(value).get("_dataset")
    return dataset is not None and dataset is getattr(saved, "dataset", None)
