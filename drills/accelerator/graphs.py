"""Graphs: work that is recorded once, and launched again without running any Python.

Sources: `torch.accelerator.Graph`; `cudaGraphLaunch` and `cudaThreadExchangeStreamCaptureMode` in
`cuda_runtime_api.h`.
"""

import torch

from drills.accelerator.engine import QueueCommand
from drills.accelerator.errors import ErrorCode, device_error
from drills.accelerator.runtime import RUNTIME, GraphCapture

_MODES = ("default", "global", "thread_local", "relaxed")


class Graph:
    """The kernels of a capture, bound to the memory and the scalars that they had then."""

    def __init__(
        self,
        keep_graph: bool = False,
        *,
        pool: tuple[int, int] | None = None,
        capture_error_mode: str = "default",
    ) -> None:
        if capture_error_mode not in _MODES:
            raise ValueError(f"capture_error_mode is one of {', '.join(_MODES)}")
        self._mode = "global" if capture_error_mode == "default" else capture_error_mode
        self._capture: GraphCapture | None = None
        self._commands: list[QueueCommand] | None = None
        self._device = 0

    def capture_begin(self) -> None:
        """Record the current stream's work from now on, instead of running it."""
        queue = RUNTIME.current_queue()
        if queue.number == 0:
            raise RuntimeError("a graph must be captured on a stream other than the default one")
        if self._capture or self._commands is not None or RUNTIME.capture_of(queue):
            raise RuntimeError("this graph or this stream has a capture already")
        self._device = queue.device
        self._capture = GraphCapture(self._mode, {queue})
        RUNTIME.captures.append(self._capture)

    def capture_end(self) -> None:
        """End the capture; raise if a forbidden call of any thread has invalidated it."""
        capture = self._capture
        if capture is None:
            raise RuntimeError("no capture has begun")
        self._capture = None
        RUNTIME.captures.remove(capture)
        if not capture.is_valid:
            raise device_error(ErrorCode.STREAM_CAPTURE_INVALIDATED)
        self._commands = capture.commands

    def replay(self) -> None:
        """Launch the recorded work in the current stream."""
        if self._commands is None:
            raise RuntimeError("nothing was captured")
        RUNTIME.launch(RUNTIME.current_queue(self._device), self._commands)

    def reset(self) -> None:
        """Discard the recorded work."""
        self._commands = None

    def __enter__(self) -> None:
        torch.accelerator.synchronize()
        self.capture_begin()

    def __exit__(self, *exception: object) -> None:
        self.capture_end()
