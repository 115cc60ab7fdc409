"""Collectives as kernels in a stream, which fail in the way of NCCL's.

gloo carries the data, so the sums are those of a job on CPUs. Its errors never reach the script: a
kernel whose peer is gone spins, and ends only when the communicator is aborted. It then returns as
if it had succeeded, and the stream continues. Sources: `waitPeer` in NCCL's
`src/device/prims_simple.h` and `checkAbort` in `src/device/primitives.h`;
`ProcessGroupNCCL::collective` in PyTorch.
"""

import threading
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from drills.accelerator import memory
from drills.accelerator.engine import CommandQueue, QueueCommand, QueuePosition
from drills.accelerator.errors import ErrorCode
from drills.accelerator.runtime import RUNTIME

Tensors = Sequence[Any]


class Collective(NamedTuple):
    """One operation of a process group.

    Attributes:
        exchange: takes gloo's group, outputs and inputs in host memory, and moves the data.
        own_part: takes outputs and inputs, and writes what this rank has without any peer.
        peer: for a send or receive, what tells it from the others; these have their own order.
    """

    name: str
    outputs: Tensors
    inputs: Tensors
    exchange: Callable[[Any, Tensors, Tensors], None]
    own_part: Callable[[Tensors, Tensors], object] | None = None
    peer: Hashable = None


class Communicator:
    """One rank's end of a process group on the device.

    Attributes:
        is_cut: no collective that begins from now on ever gets the data of its peers.
    """

    def __init__(self, transport: Any, rank: int) -> None:
        self.rank = rank
        self.is_cut = False
        self.is_aborted = False
        self.transport = transport
        self._queues: dict[Hashable, CommandQueue] = {}
        self._last: dict[Hashable, QueuePosition] = {}

    def launch(self, collective: Collective, *, is_async: bool) -> CommandQueue:
        """Queue a collective behind the current stream's work, and return the queue that has it.

        Raises:
            DistBackendError: the communicator was aborted (`NCCLComm::getNcclComm`).
        """
        if self.is_aborted:
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self.rank}.")
        device = next(iter((*collective.outputs, *collective.inputs))).device.index
        queue = current = RUNTIME.current_queue(device)
        if is_async:
            key = (device, collective.peer)
            if key not in self._queues:
                self._queues[key] = RUNTIME.engine.add_queue(device, communicates=True)
            queue = self._queues[key]
            RUNTIME.follow(queue, current)
        kernel = _CollectiveKernel(self, collective)
        # All ranks must begin the collectives of a group in one order, on whichever streams.
        before = self._last.get(collective.peer)
        commands = [
            QueueCommand(f"{collective.name} begins", kernel.begin, after=before),
            QueueCommand(collective.name, kernel.end, until=kernel.is_over, needs_peers=True),
        ]
        event = RUNTIME.launch(queue, commands)
        if not RUNTIME.capture_of(queue):
            self._last[collective.peer] = event
        return queue

    def abort(self) -> None:
        """Let the running and the queued collectives return with what they have."""
        with RUNTIME.engine.changing():
            self.is_aborted = True

    def flush(self) -> None:
        """Wait for the collectives that were launched."""
        RUNTIME.synchronize("synchronize", *self._last.values())


class _CollectiveKernel:
    """The state of a collective on the device. A graph runs it again and again."""

    def __init__(self, communicator: Communicator, collective: Collective) -> None:
        self._communicator = communicator
        self._exchange = collective.exchange
        self._own_part = collective.own_part
        self._outputs = [memory.host_view(tensor) for tensor in collective.outputs]
        self._inputs = [memory.host_view(tensor) for tensor in collective.inputs]
        self._received: Tensors | None = None

    def begin(self) -> None:
        self._received = None
        if self._communicator.is_aborted or self._communicator.is_cut:
            return
        # gloo works on copies, because it may still write after an abort.
        outputs, inputs = (
            [tensor.clone(memory_format=torch.contiguous_format) for tensor in tensors]
            for tensors in (self._outputs, self._inputs)
        )
        threading.Thread(
            target=self._transfer, args=(outputs, inputs), name="simulated-network", daemon=True
        ).start()

    def _transfer(self, outputs: Tensors, inputs: Tensors) -> None:
        try:
            self._exchange(self._communicator.transport, outputs, inputs)
        except RuntimeError as error:
            if _is_from_network(error):
                return
            RUNTIME.engine.fail(ErrorCode.ASSERT, f"collective: {error}")
            return
        with RUNTIME.engine.changing():
            self._received = outputs

    def is_over(self) -> bool:
        return self._received is not None or self._communicator.is_aborted

    def end(self) -> None:
        if self._received is not None:
            for target, source in zip(self._outputs, self._received, strict=True):
                target.copy_(source)
        elif self._own_part is not None:
            self._own_part(self._outputs, self._inputs)


def _is_from_network(error: RuntimeError) -> bool:
    """Tell a lost peer from arguments that gloo refuses: its errors name their source file."""
    return "gloo/transport/" in str(error)
