"""The device's backend for `torch.distributed`, with the interface of `ProcessGroupNCCL`.

A call queues the collective and returns. `Work.wait` makes the current stream wait, not the host;
only a barrier blocks the host. Source: the comment on the class in `ProcessGroupNCCL.hpp`.
"""

import functools
import os
import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as dist

from drills.accelerator import BACKEND, BACKEND_WITH_CPU, DEVICE_TYPE
from drills.accelerator.communicator import Collective, Communicator, Tensors
from drills.accelerator.runtime import RUNTIME
from drills.accelerator.streams import Event, Stream, current_stream
from drills.accelerator.watchdog import ErrorHandling, Watchdog

#: Takes store, rank, size and time-out, and returns a `ProcessGroupGloo`.
MakeTransport = Callable[[Any, int, int, timedelta], Any]

#: The time-out of gloo beneath the device: only the watchdog ends a wait.
_NEVER: Final = timedelta(days=20)


def register(make_transport: MakeTransport = dist.ProcessGroupGloo) -> None:
    """Register both backends; call it again to choose how gloo's groups are made."""
    for name, types in ((BACKEND, [DEVICE_TYPE]), (BACKEND_WITH_CPU, [DEVICE_TYPE, "cpu"])):
        make = functools.partial(SimulatedGroup, make_transport, name)
        dist.Backend.register_backend(name, make, devices=types)
        # torch's hook for the flight recorder needs a C++ backend, which a Python group lacks.
        dist.distributed_c10d._FR_SELF_RECORDING_BACKENDS.add(name)


class _DeviceWork(dist.Work):  # type: ignore[misc]
    """A collective that was queued."""

    def __init__(self, end: Event, outputs: Tensors, *, blocks_host: bool = False) -> None:
        super().__init__()
        self._end = end
        self._outputs = list(outputs)
        self._blocks_host = blocks_host

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._end.wait(current_stream(self._end.device))
        if self._blocks_host:
            current_stream(self._end.device).synchronize()
        return True

    def is_completed(self) -> bool:
        return self._end.query()

    def get_future(self) -> Any:
        """Return a completed future, as NCCL does.

        A future of this device cannot order streams, so the current stream waits from here on. For
        DDP's reducer it waits at the end of the backward pass (`Reducer::finalize_backward`).
        """
        if _is_called_by_reducer():
            torch.autograd.Variable._execution_engine.queue_callback(self.wait)
        else:
            self.wait()
        future = torch.futures.Future()
        future.set_result(self._outputs)
        return future


def _is_called_by_reducer() -> bool:
    """Return whether the caller's caller is C++ code within a backward pass."""
    outer = sys._getframe(1).f_back
    is_cpp = outer is None or outer.f_code.co_name == "_engine_run_backward"
    return is_cpp and torch._C._current_graph_task_id() >= 0


class SimulatedGroup(dist.ProcessGroup):  # type: ignore[misc]
    """One rank's process group. The methods that torch calls have torch's names and arguments."""

    def __init__(
        self,
        make_transport: MakeTransport,
        backend: str,
        store: Any,
        rank: int,
        size: int,
        timeout: timedelta,
    ) -> None:
        super().__init__(rank, size)
        self._backend = backend
        self._rank = rank
        self._size = size
        self._name = ""
        self._description = ""
        transport = make_transport(dist.PrefixStore("device", store), rank, size, timeout)
        transport.set_timeout(_NEVER)
        self.communicator = Communicator(transport, rank)
        self._on_host = None
        if backend == BACKEND_WITH_CPU:
            self._on_host = make_transport(dist.PrefixStore("host", store), rank, size, timeout)
        self.watchdog = Watchdog(
            rank, timeout.total_seconds(), ErrorHandling.of(os.environ), self.communicator.abort
        )

    @property
    def _device_types(self) -> list[Any]:
        return [
            torch.device(device_type)
            for device_type in dist.Backend.backend_capability[self._backend]
        ]

    def getBackendName(self) -> str:
        return self._backend

    def getGroupName(self) -> str:
        return self._name

    def setGroupName(self, name: str) -> None:
        self._name = name

    def getGroupDesc(self) -> str:
        return self._description

    def setGroupDesc(self, description: str) -> None:
        self._description = description

    def _get_backend(self, device: Any) -> SimulatedGroup:
        if device.type != DEVICE_TYPE:
            raise RuntimeError(f"No backend type associated with device type {device.type}")
        return self

    def get_error(self) -> Any:
        """Return what the watchdog has found; an abort by the script is no error."""
        kinds = torch._C._distributed_c10d.ErrorType
        return kinds.TIMEOUT if self.watchdog.has_timed_out else kinds.SUCCESS

    def abort(self) -> None:
        self.watchdog.close()
        self.communicator.abort()

    def shutdown(self) -> None:
        self.communicator.flush()
        self.watchdog.close()

    def allreduce(self, tensors: Tensors, opts: Any = None) -> Any:
        options = dist.AllreduceOptions()
        options.reduceOp, divisor = self._reduction(opts)

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            for tensor in outputs:
                gloo.allreduce([tensor], options).wait()
                _divide(tensor, divisor)

        return self._start(Collective("allreduce", tensors, (), exchange), opts)

    allreduce_coalesced = allreduce

    def broadcast(self, tensors: Tensors, opts: Any) -> Any:
        options = dist.BroadcastOptions()
        options.rootRank = opts.rootRank

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.broadcast(outputs, options).wait()

        return self._start(Collective("broadcast", tensors, (), exchange), opts)

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> Any:
        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.allgather([outputs], inputs).wait()

        def own_part(outputs: Tensors, inputs: Tensors) -> None:
            outputs[self._rank].copy_(inputs[0])

        return self._start(Collective("allgather", outputs[0], inputs, exchange, own_part), opts)

    def all_gather_single(self, output: Any, tensor: Any, opts: Any = None) -> Any:
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def all_gather_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Any:
        self._check_sizes(outputs, inputs)

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            for whole, part in zip(outputs, inputs, strict=True):
                gloo._allgather_base(whole.view(-1), part.view(-1)).wait()

        def own_part(outputs: Tensors, inputs: Tensors) -> None:
            for whole, part in zip(outputs, inputs, strict=True):
                self._own(whole).copy_(part.reshape(-1))

        return self._start(Collective("_allgather_base", outputs, inputs, exchange, own_part), opts)

    def reduce_scatter_single(self, output: Any, tensor: Any, opts: Any = None) -> Any:
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    def reduce_scatter_single_coalesced(
        self, outputs: Tensors, inputs: Tensors, opts: Any = None
    ) -> Any:
        self._check_sizes(inputs, outputs)
        options = dist.ReduceScatterOptions()
        options.reduceOp, divisor = self._reduction(opts)

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            for part, whole in zip(outputs, inputs, strict=True):
                gloo._reduce_scatter_base(part.view(-1), whole.view(-1), options).wait()
                _divide(part, divisor)

        def own_part(outputs: Tensors, inputs: Tensors) -> None:
            for part, whole in zip(outputs, inputs, strict=True):
                part.copy_(self._own(whole).view_as(part))
                _divide(part, divisor)

        collective = Collective("_reduce_scatter_base", outputs, inputs, exchange, own_part)
        return self._start(collective, opts)

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> Any:
        options = dist.ScatterOptions()
        options.rootRank = opts.rootRank

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.scatter(outputs, [inputs] if inputs else [], options).wait()

        parts = inputs[0] if inputs else ()
        return self._start(Collective("scatter", outputs, parts, exchange), opts)

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> Any:
        options = dist.GatherOptions()
        options.rootRank = opts.rootRank

        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.gather([outputs] if outputs else [], inputs, options).wait()

        parts = outputs[0] if outputs else ()
        return self._start(Collective("gather", parts, inputs, exchange), opts)

    def send(self, tensors: Tensors, peer: int, tag: int) -> Any:
        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.send(inputs, peer, tag).wait()

        return self._start(Collective("send", (), tensors, exchange, peer=("to", peer)), None)

    def recv(self, tensors: Tensors, peer: int, tag: int) -> Any:
        def exchange(gloo: Any, outputs: Tensors, inputs: Tensors) -> None:
            gloo.recv(outputs, peer, tag).wait()

        return self._start(Collective("recv", tensors, (), exchange, peer=("from", peer)), None)

    def barrier(self, opts: Any = None) -> Any:
        """Reduce one value on the given or the current device; the wait blocks the host."""
        index = opts.device_ids[0] if opts is not None and opts.device_ids else None
        work = self.allreduce([torch.zeros(1, device=torch.device(DEVICE_TYPE, index))], None)
        return _DeviceWork(work._end, (), blocks_host=True)

    def _start(self, collective: Collective, opts: Any) -> Any:
        if all(tensor.is_cpu for tensor in (*collective.outputs, *collective.inputs)):
            if self._on_host is None:
                raise RuntimeError("No backend type associated with device type cpu")
            collective.exchange(self._on_host, collective.outputs, collective.inputs)
            done = torch.futures.Future()
            done.set_result(list(collective.outputs))
            return torch._C._distributed_c10d._create_work_from_future(done)
        queue = self.communicator.launch(collective, is_async=opts is None or opts.asyncOp)
        if not RUNTIME.capture_of(queue):  # PyTorch's watchdog does not see captured work either
            self.watchdog.watch(collective.name, queue.end())
        return _DeviceWork(Stream.of(queue).record_event(), collective.outputs)

    def _reduction(self, opts: Any) -> tuple[Any, int]:
        """Return gloo's operation, and what to divide its result by."""
        if opts is None:
            return dist.ReduceOp.SUM, 1
        if opts.reduceOp == dist.ReduceOp.AVG:
            return dist.ReduceOp.SUM, self._size
        return opts.reduceOp, 1

    def _own(self, whole: Any) -> Any:
        return whole.view(self._size, -1)[self._rank]

    def _check_sizes(self, wholes: Tensors, parts: Tensors) -> None:
        for whole, part in zip(wholes, parts, strict=True):
            if whole.numel() != part.numel() * self._size:
                raise ValueError(
                    f"{whole.numel()} values are not {self._size} parts of {part.numel()}"
                )


def _divide(tensor: Any, divisor: int) -> None:
    if divisor != 1:
        tensor.div_(divisor)
