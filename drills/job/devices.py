"""The device that the drill's job trains on: the CPU, or the simulated accelerator."""

from collections.abc import Callable, Mapping
from typing import Any, Final

import torch

from drills.accelerator import BACKEND_WITH_CPU, DEVICE_TYPE
from drills.job.parallel import ParallelModel

DEVICES: Final = ("cpu", DEVICE_TYPE)


def open_device(env: Mapping[str, str]) -> Any:
    """Return this rank's device, named by `DRILL_DEVICE` and `LOCAL_RANK`, and make it current."""
    kind = env.get("DRILL_DEVICE", "cpu")
    if kind not in DEVICES:
        raise SystemExit(f"DRILL_DEVICE is {' or '.join(DEVICES)}, not {kind!r}")
    if kind == "cpu":
        return torch.device(kind)
    from drills.accelerator import backend

    backend.install()
    index = int(env.get("LOCAL_RANK", env["RANK"])) % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    return torch.device(kind, index)


def simulated_backend(make_transport: Callable[..., Any]) -> str:
    """Return the name of the device's backend, whose data goes through these groups of gloo."""
    from drills.accelerator import process_group

    process_group.register(make_transport)
    return BACKEND_WITH_CPU


def on_device(job: ParallelModel, device: Any) -> ParallelModel:
    """Return a job that takes batches of the CPU, and draws the numbers that the CPU would draw.

    The device's generator goes on from the CPU's in each pass, and the CPU's from the device's
    afterwards. Losses then equal those of a run on the CPU.
    """
    if device.type == "cpu":
        return job
    module = torch.get_device_module(device)

    def compute(inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        module.set_rng_state(torch.get_rng_state(), device)
        loss = job.compute_gradients(inputs.to(device), targets.to(device))
        torch.set_rng_state(module.get_rng_state(device))
        return loss

    return job._replace(compute_gradients=compute)
