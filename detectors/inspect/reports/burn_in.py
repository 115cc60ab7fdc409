"""`outrider doctor --burn-in`: put load on this node, and judge it by the witnesses' rules."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from detectors.inspect.context import make_context
from detectors.inspect.signal_replay import Recording
from outrider.base.errors import OutriderError
from outrider.base.system.site_commands import run_command
from outrider.signals import Signal

#: Time between two readings of the collectors, seconds.
READ_SECONDS: Final = 5.0
#: Longest time of one run of the load, seconds; DCGM's longest diagnostic takes over two hours.
LOAD_SECONDS_MAX: Final = 4 * 3600.0
#: Repeats of an error that floods the kernel log are counted here, and are not signals.
SUPPRESSED: Final = "outrider_kernel_log_suppressed_total"


class _CollectorLine(msgspec.Struct):
    """A line of `outrider agent --once --json`."""

    collector: str
    state: str
    reason: str | None = None
    signals: list[Signal] = []
    samples: dict[str, float | None] = {}


class BurnIn:
    """One burn-in of this node.

    Args:
        gpus: how many it must have; without a reading of them it fails.
    """

    def __init__(self, config: Path, node: str, gpus: int) -> None:
        self._agent = ["agent", "--once", "--json", f"--config={config}", f"--node={node}"]
        self._gpus = gpus
        self._recording = Recording([node], make_context({}))
        self._failures: dict[str, None] = {}
        self._known_events: set[tuple[object, ...]] = set()
        self._suppressed = 0.0

    async def run(
        self, load: Sequence[str], seconds: float, progress: Callable[[float], None]
    ) -> list[str]:
        """Repeat `load` for at least `seconds`. Return what is wrong; nothing: the node passed."""
        self._read(is_first=True)
        began = time.monotonic()
        loading = asyncio.create_task(self._load(load, began + seconds))
        done = False
        while not done:  # the last reading begins after the load has ended
            progress(time.monotonic() - began)
            await asyncio.wait([loading], timeout=READ_SECONDS)
            done = loading.done()
            await asyncio.to_thread(self._read, is_first=False)
        await loading
        found = [
            candidate
            for candidate in self._recording.findings()
            if candidate.response not in ("ignore", "watch")
        ]
        return [*self._failures, *(f"{fault.fault}: {fault.explanation}" for fault in found)]

    async def _load(self, load: Sequence[str], end: float) -> None:
        while (failure := (await run_command(load, LOAD_SECONDS_MAX)).failure) is None:
            if time.monotonic() >= end:
                return
        self._failures[f"the load ({load[0]}; --load names another): {failure}"] = None

    def _read(self, *, is_first: bool) -> None:
        command = [sys.executable, "-P", "-m", "outrider.cli.shell", *self._agent]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if not done.stdout:
            raise OutriderError(f"the collectors cannot be read: {done.stderr.strip()[-300:]}")
        now = time.monotonic()
        has_gpus = False
        for line in msgspec.json.Decoder(_CollectorLine).decode_lines(done.stdout):
            if line.state in ("broken", "stuck"):
                self._failures[f"collector {line.collector} is {line.state}: {line.reason}"] = None
            if (suppressed := line.samples.get(SUPPRESSED) or 0.0) > self._suppressed:
                self._suppressed = suppressed
                if not is_first:
                    self._failures["the kernel log repeats an error: see dmesg"] = None
            for signal in line.signals:
                has_gpus |= signal.kind == "gpu_state"
                if signal.job is None and self._counts(line.collector, signal, is_first):
                    signal.data.pop("boot", None)  # the rules would await a heartbeat of that boot
                    self._recording.add(msgspec.structs.replace(signal, t=now))
        if self._gpus and not has_gpus:
            self._failures[f"none of {self._gpus} GPUs can be read"] = None

    def _counts(self, collector: str, signal: Signal, is_first: bool) -> bool:
        """Return whether a signal is a reading, or an event since the burn-in began.

        Each reading has the kernel log from the boot on, with the fault that was repaired.
        """
        if collector != "kmsg" and signal.kind != "xid":
            return True
        event = (signal.text, signal.value, signal.gpu, signal.data.get("sequence"))
        is_new = event not in self._known_events
        self._known_events.add(event)
        return is_new and not is_first
