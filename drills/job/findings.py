"""The assumptions about a GPU, and the files in which probes leave what they have found."""

from pathlib import Path
from typing import Final, Literal

import msgspec

from outrider.base.system.atomic_files import replace_file

ASSUMPTIONS: Final = {
    "context": "a rank opens a context on its own GPU only",
    "hang": "the last step can be copied while a collective hangs",
    "full-queue": "it can be copied while the training thread is blocked in a full launch queue",
    "one-connection": "it can be copied with CUDA_DEVICE_MAX_CONNECTIONS=1",
    "channels-last": "it can be copied with a tensor that is not contiguous, which needs a kernel",
    "pin-in-hang": "memory can be pinned while a collective hangs",
    "pin-time": "a large copy area can be pinned",
    "abort": "a step that ends after the watchdog's abort is not trusted",
    "no-abort": "with TORCH_NCCL_ASYNC_ERROR_HANDLING=3 a step that hangs never ends",
    "capture": "the SDK's threads do not spoil the capture of a graph",
    "uuid": "torch and NVML give a GPU the same UUID",
    "nvlink": "NVML gives the error counters of NVLink that the agent reads",
    "check-nodes": "two healthy GPUs pass `outrider check-nodes`",
}
#: Longest time of one probe.
PROBE_SECONDS: Final = 120.0
#: Longest time of a copy beside a hanging step.
COPY_SECONDS: Final = 5.0


class ProbeFinding(msgspec.Struct, frozen=True):
    """What a probe has found, with its evidence in `text`."""

    verdict: Literal["holds", "fails", "unknown", "does not apply"]
    text: str


def write_finding(folder: Path, name: str, finding: ProbeFinding) -> None:
    """Replace the finding of a probe, whose process may end at any moment."""
    replace_file(folder / f"{name}.json", msgspec.json.encode(finding))


def read_finding(folder: Path, name: str) -> ProbeFinding:
    """Return the last finding of a probe."""
    try:
        return msgspec.json.decode((folder / f"{name}.json").read_bytes(), type=ProbeFinding)
    except OSError:
        return ProbeFinding("unknown", "the probe gave no result; see probes.log")
