"""Run the probes of the SDK's assumptions about real GPUs, and read their findings.

The probes themselves are in `drills.job.probes`, which needs torch.
"""

import contextlib
import os
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec

from collectors.nvml import GpuLostError, NoDriverError, NvmlReader
from drills.accelerator import DEVICE_TYPE
from drills.harness.processes import JOB_UP_SECONDS, OUTRIDER, DrillError, end, start, until
from drills.job.findings import (
    ASSUMPTIONS,
    PROBE_SECONDS,
    ProbeFinding,
    read_finding,
    write_finding,
)
from outrider.base.system.site_commands import run_command


class Assumption(msgspec.Struct, frozen=True):
    """An assumption of `ASSUMPTIONS`, and what was found on a device."""

    name: str
    device: str
    finding: ProbeFinding

    @property
    def ok(self) -> bool:
        """Whether it holds, or does not concern this machine."""
        return self.finding.verdict in ("holds", "does not apply")

    def line(self) -> str:
        """Return the line of the report."""
        verdict: str = self.finding.verdict
        if self.device == DEVICE_TYPE:
            verdict += " (simulated, not a GPU)"
        return f"{verdict}: {ASSUMPTIONS[self.name]}: {self.finding.text}"


async def check_assumptions(
    device: str, folder: Path, log: Callable[[str], None]
) -> list[Assumption]:
    """Run all probes on two devices; their output goes to `probes.log` in the folder."""
    folder.mkdir(exist_ok=True)
    log(f"checking {len(ASSUMPTIONS)} assumptions about the device")
    words = [sys.executable, "-m", "drills.job.probes", device, str(folder)]
    probes = await start(words, folder / "probes.log", env=dict(os.environ))
    try:
        seconds = JOB_UP_SECONDS + PROBE_SECONDS * len(ASSUMPTIONS)
        with contextlib.suppress(DrillError):  # what has no finding then is unknown
            await until(lambda: probes.returncode is not None, "the probes did not end", seconds)
    finally:
        await end(probes)
    write_finding(folder, "check-nodes", await check_node(device))
    found = {name: read_finding(folder, name) for name in ASSUMPTIONS}
    if device == DEVICE_TYPE:
        found["one-connection"] = ProbeFinding("does not apply", "its streams never share a queue")
        found["pin-time"] = ProbeFinding("does not apply", "its times mean nothing")
        found["uuid"] = found["nvlink"] = ProbeFinding("does not apply", "it has no NVML")
    elif found["uuid"].verdict == "holds":
        found["uuid"], found["nvlink"] = ask_nvml(found["uuid"].text)
    return [Assumption(name, device, finding) for name, finding in found.items()]


async def check_node(device: str) -> ProbeFinding:
    """Run `outrider check-nodes` on two devices. The times of simulated ones are not judged."""
    words = [*OUTRIDER, "check-nodes"]
    if device == DEVICE_TYPE:
        words = [sys.executable, "-m", "drills.harness.checked_node", "--simulated", "--"]
        words.append("--min-gpu-speed=0")
    seconds = JOB_UP_SECONDS + PROBE_SECONDS
    done = await run_command([*words, "--gpus=2", "--nnodes=1"], seconds)
    if done.status == 1:  # the last line is only the list to exclude
        return ProbeFinding("fails", "run `outrider check-nodes --gpus 2` to see what is wrong")
    return ProbeFinding("unknown" if done.failure else "holds", done.failure or done.output)


def ask_nvml(uuid: str, library: str = "") -> tuple[ProbeFinding, ProbeFinding]:
    """Return whether NVML has a GPU with this UUID, and whether its NVLink errors can be read."""
    try:
        with contextlib.closing(NvmlReader(library)) as reader:
            uuids = [reader.identify(index).uuid for index in range(reader.count())]
            if uuid not in uuids:
                return (
                    ProbeFinding("fails", f"the SDK sends {uuid}, NVML has {uuids}"),
                    ProbeFinding("unknown", "NVML does not know the GPU"),
                )
            reading = reader.read(uuids.index(uuid))
    except (NoDriverError, GpuLostError) as error:
        unknown = ProbeFinding("unknown", f"NVML cannot be read: {error}")
        return unknown, unknown
    links = ProbeFinding("fails", f"NVML gives no error counter for {reading.links} links")
    if not reading.links:
        links = ProbeFinding("does not apply", "this GPU has no NVLink")
    elif reading.totals:
        links = ProbeFinding(
            "holds", f"{reading.links} links count {', '.join(sorted(reading.totals))}"
        )
    return ProbeFinding("holds", f"both say {uuid}"), links
