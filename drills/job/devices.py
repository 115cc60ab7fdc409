"""The device that the drill's job trains on: the CPU, the simulated accelerator, or a GPU."""

import os
import queue
import threading
from collections.abc import Callable, Mapping
from typing import Any, Final

import torch

from drills.accelerator import BACKEND_WITH_CPU, DEVICE_TYPE
from drills.job.options import DEVICES
from drills.job.parallel import ParallelModel

_CLOSE_SECONDS: Final = 60.0


def open_device(env: Mapping[str, str]) -> Any:
    """Return this rank's device, named by `DRILL_DEVICE` and `RANK`, and make it current.

    The nodes of a drill share one machine, so `LOCAL_RANK` would give all ranks the same GPU.
    """
    kind = env.get("DRILL_DEVICE", "cpu")
    if kind not in DEVICES:
        raise SystemExit(f"DRILL_DEVICE is one of {', '.join(DEVICES)}, not {kind!r}")
    if kind == "cpu":
        return torch.device(kind)
    if kind == DEVICE_TYPE:
        from drills.accelerator import backend

        backend.install()
    # See `torch.use_deterministic_algorithms`.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    module = torch.get_device_module(kind)
    if not module.is_available():
        raise SystemExit(f"DRILL_DEVICE={kind}: torch finds no such device")
    index = int(env["RANK"]) % module.device_count()
    module.set_device(index)
    return torch.device(kind, index)


def simulated_backend(make_transport: Callable[..., Any]) -> str:
    """Return the name of the device's backend, whose data goes through these groups of gloo."""
    from drills.accelerator import process_group

    process_group.register(make_transport)
    return BACKEND_WITH_CPU


def on_device(job: ParallelModel, device: Any) -> ParallelModel:
    """Return a job that takes batches of the CPU, without waiting for the device.

    The simulated device's generator continues from the CPU's in each pass, and the CPU's from the
    device's afterwards. Losses then equal those of a run on the CPU.
    """
    if device.type == "cpu":
        return job
    module = torch.get_device_module(device)

    def compute(*batch: torch.Tensor) -> torch.Tensor:
        return job.compute_gradients(
            *(tensor.pin_memory().to(device, non_blocking=True) for tensor in batch)
        )

    def compute_as_cpu(*batch: torch.Tensor) -> torch.Tensor:
        module.set_rng_state(torch.get_rng_state(), device)
        loss = compute(*batch)
        torch.set_rng_state(module.get_rng_state(device))
        return loss

    is_simulated = device.type == DEVICE_TYPE
    return job._replace(compute_gradients=compute_as_cpu if is_simulated else compute)


class LateReader:
    """Hands on single numbers when their device has computed them. Only its own thread waits."""

    def __init__(self) -> None:
        self._waiting: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="drill-reader", daemon=True)
        self._thread.start()

    def read(self, tensors: list[Any], use: Callable[..., None]) -> None:
        """Call `use` with the values of the tensors, in the order of these calls."""
        device = tensors[0].device
        on_host = [tensor.to("cpu", non_blocking=True) for tensor in tensors]
        if device.type == "cpu":
            use(*map(float, on_host))
            return
        module = torch.get_device_module(device)
        copied = module.current_stream(device).record_event()

        def finish() -> None:
            with module.device(device):
                copied.synchronize()
            use(*map(float, on_host))

        self._waiting.put(finish)

    def close(self) -> None:
        """Wait until all values were handed on, unless the device hangs.

        A thread that is inside torch when the interpreter ends aborts the process.
        """
        self._waiting.put(None)
        self._thread.join(_CLOSE_SECONDS)

    def _run(self) -> None:
        while (finish := self._waiting.get()) is not None:
            finish()
