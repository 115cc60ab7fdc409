"""Run a CPU operator as an asynchronous kernel of the simulated device.

The host must know the layout of the results before they are computed. It finds it by a trial of the
operator on placeholders, once for each layout of the arguments; a wrong shape or type therefore
raises at the launch, as on a GPU. Where a result or its shape depends on values (`item`,
`nonzero`), the host waits for the stream. Source: PyTorch, "CUDA semantics", "Asynchronous
execution"; the operators are those with the tags `data_dependent_output` and
`dynamic_output_shape`.
"""

from collections.abc import Callable, Hashable
from typing import Any, Final, NamedTuple, cast

import torch

from drills.accelerator import memory
from drills.accelerator.engine import CommandQueue, QueueCommand
from drills.accelerator.generators import GENERATORS, random_command
from drills.accelerator.runtime import RUNTIME

#: Trials that are remembered for one operator.
_TRIALS_KEPT: Final = 256
_READING_TAGS: Final = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
#: Operators that take indices from the CPU and masks, both of which make the host wait.
_INDEXING: Final = ("index", "_index_put_impl_")


class _Layout(NamedTuple):
    size: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: Any

    @classmethod
    def of(cls, tensor: Any) -> _Layout:
        return cls(tuple(tensor.shape), tensor.stride(), tensor.dtype)

    def allocate(self, device: int) -> Any:
        return memory.allocate(self.size, self.stride, self.dtype, device)


class _Trial(NamedTuple):
    """The results with a `_Layout` for each tensor, and the layouts of the `out=` arguments."""

    results: tuple[Any, ...]
    outs: tuple[Any, ...]


class Kernel:
    """The implementation of one operator for the device."""

    def __init__(self, operator: Any) -> None:
        self._operator = operator
        schema = operator._schema
        self._name: str = schema.name.removeprefix("aten::")
        self._parameters = [argument.name for argument in schema.arguments]
        self._outs = [argument.name for argument in schema.arguments if argument.is_out]
        self._writes = schema.is_mutable
        #: For each result the argument that it is, or None for a new value.
        self._returned = [_returned_argument(schema, returned) for returned in schema.returns]
        self._reads = bool(_READING_TAGS & set(operator.tags))
        #: Learning rates change with each step, and never change a layout.
        self._ignores_floats = torch.Tag.pointwise in operator.tags or self._name.startswith(
            ("_foreach_", "_fused_", "fill")
        )
        self._trials: dict[Hashable, _Trial] = {}

    def __call__(self, *positional: Any, **keywords: Any) -> Any:
        given = dict(zip(self._parameters, positional, strict=False)) | keywords
        generator = given.pop("generator", None)
        tensors = _tensors(list(given.values()))
        queue = RUNTIME.current_queue(self._device_of(tensors))
        trial = self._trial(given, queue)
        for name, layout in zip(self._outs, trial.outs, strict=True):
            if isinstance(layout, _Layout) and given[name].shape != layout.size:
                given[name].resize_(layout.size)
        new = _map(trial.results, lambda placeholder: placeholder.allocate(queue.device), _Layout)
        new_tensors = _tensors(new)
        if new_tensors or self._writes:
            RUNTIME.launch_kernel(queue, self._command(given, new_tensors, generator, queue))
        results = tuple(
            value if name is None else given[name]
            for name, value in zip(self._returned, new, strict=True)
        )
        return results[0] if len(results) == 1 else results or None

    def _device_of(self, tensors: list[Any]) -> int:
        devices = {tensor.device for tensor in tensors if not tensor.is_cpu}
        on_host = [tensor for tensor in tensors if tensor.is_cpu and tensor.dim()]
        if len(devices) != 1 or (on_host and self._name not in _INDEXING):
            names = " and ".join(sorted({str(tensor.device) for tensor in tensors}))
            raise RuntimeError(
                f"Expected all tensors to be on the same device, but {self._name} got {names}"
            )
        return int(devices.pop().index)

    def _trial(self, given: dict[str, object], queue: CommandQueue) -> _Trial:
        if self._makes_host_wait(given):
            RUNTIME.synchronize(self._name, queue.end())
            return self._try(given, lambda tensor: _on_host(tensor).clone())
        key = (tuple(given), self._key(list(given.values())))
        if (trial := self._trials.get(key)) is None:
            if len(self._trials) >= _TRIALS_KEPT:
                self._trials.clear()
            trial = self._trials[key] = self._try_placeholders(given)
        return trial

    def _makes_host_wait(self, given: dict[str, object]) -> bool:
        if self._name not in _INDEXING:
            return self._reads
        indices = _tensors(given["indices"])
        return any(index.is_cpu or index.dtype in (torch.bool, torch.uint8) for index in indices)

    def _key(self, value: Any) -> Hashable:
        if isinstance(value, torch.Tensor):
            return (value.shape, value.stride(), value.dtype)
        if isinstance(value, list | tuple):
            return tuple(map(self._key, value))
        is_ignored = self._ignores_floats and type(value) is float
        return cast(Hashable, float if is_ignored else (type(value), value))

    def _try_placeholders(self, given: dict[str, object], generator: Any = None) -> _Trial:
        try:
            return self._try(given, lambda tensor: _placeholder(tensor, 0), generator)
        except RuntimeError:  # zero is a valid index, but not a valid divisor or weight
            return self._try(given, lambda tensor: _placeholder(tensor, 1), generator)

    def _try(
        self, given: dict[str, object], stand_in: Callable[[Any], Any], generator: Any = None
    ) -> _Trial:
        arguments = {name: _map(value, stand_in) for name, value in given.items()}
        results = self._compute(arguments, generator or torch.Generator())
        outs = tuple(arguments[name] for name in self._outs)
        return _Trial(_map(results, _Layout.of), _map(outs, _Layout.of))

    def _compute(self, arguments: dict[str, object], generator: Any) -> tuple[Any, ...]:
        """Run the CPU's operator, and return its results with None for those that are arguments."""
        if "generator" in self._parameters:
            arguments = arguments | {"generator": generator}
        results = self._operator(**arguments)
        listed = (results,) if len(self._returned) == 1 else results or ()
        return tuple(
            value if name is None else None
            for name, value in zip(self._returned, listed, strict=True)
        )

    def _command(
        self, given: dict[str, object], new: list[Any], generator: Any, queue: CommandQueue
    ) -> QueueCommand:
        arguments = {name: _map(value, _on_host) for name, value in given.items()}
        targets = [memory.host_view(tensor) for tensor in new]

        def run(generator: Any = None) -> None:
            results = _tensors(self._compute(arguments, generator))
            for target, result in zip(targets, results, strict=True):
                target.copy_(result)

        if "generator" not in self._parameters:
            return QueueCommand(self._name, run)
        return random_command(
            self._name,
            generator or GENERATORS[queue.device],
            run,
            lambda variant: self._try_placeholders(arguments, variant),
        )


def _returned_argument(schema: Any, result: Any) -> str | None:
    if result.alias_info is None:
        return None
    return next(
        str(argument.name)
        for argument in schema.arguments
        if argument.alias_info is not None
        and argument.alias_info.before_set == result.alias_info.before_set
    )


def _on_host(tensor: Any) -> Any:
    """Return what a kernel works on. A scalar of the CPU is passed by value."""
    return tensor.detach().clone() if tensor.is_cpu else memory.host_view(tensor)


def _placeholder(tensor: Any, value: int) -> Any:
    size, stride, dtype = _Layout.of(tensor)
    flat = torch.full((memory.span(size, stride),), value, dtype=dtype, device="cpu")
    return torch.empty(0, dtype=dtype, device="cpu").set_(flat.untyped_storage(), 0, size, stride)


def _map(value: Any, function: Callable[[Any], Any], kind: type = torch.Tensor) -> Any:
    if isinstance(value, kind):
        return function(value)
    if isinstance(value, list):
        return [_map(item, function, kind) for item in value]
    if isinstance(value, tuple):
        return tuple(_map(item, function, kind) for item in value)
    return value


def _tensors(value: Any) -> list[Any]:
    found: list[Any] = []
    _map(value, found.append)
    return found
