"""What kind of job a drill trains. Importing this module does not load torch."""

from typing import Final

import msgspec

from drills.accelerator import DEVICE_TYPE

DEVICES: Final = ("cpu", DEVICE_TYPE, "cuda")
#: When the training thread reads its loss: before or after the optimizer, after the step on rank 0
#: alone, or never. Reading makes the host wait for the device.
READS: Final = ("before", "after", "one-rank", "never")


class JobOptions(msgspec.Struct, frozen=True, kw_only=True):
    """`parallel`: see `drills.job.parallel`; `device`: one of `DEVICES`; `read`: of `READS`."""

    parallel: str = "ddp"
    device: str = "cpu"
    read: str = "before"

    def environment(self) -> dict[str, str]:
        """Return the options as the training script takes them."""
        return {
            "DRILL_PARALLEL": self.parallel,
            "DRILL_DEVICE": self.device,
            "DRILL_READ": self.read,
        }

    def describe_device(self) -> str:
        """Return what the job trains on, for reports."""
        return {
            "cpu": "CPUs with gloo",
            DEVICE_TYPE: "the simulated accelerator, not a GPU",
            "cuda": "GPUs with NCCL",
        }[self.device]
