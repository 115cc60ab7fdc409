"""A lower bound for the speed of parsing; `bench/inspect_speed.py` measures it."""

import time
from pathlib import Path

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.kernel.analysis import analyze_kernel_logs

ORDINARY = (
    "[{n}.000001] perf: interrupt took too long ({n} > 2500), lowering "
    "kernel.perf_event_max_sample_rate to 79500\n"
)
RELEVANT = (
    "[{n}.000001] NVRM: Xid (PCI:0000:3b:00): 31, pid={n}, name=train_moe, Ch 00000012, intr "
    "00000000. MMU Fault\n"
)


def test_reads_a_large_log_fast_enough(tmp_path: Path) -> None:
    path = tmp_path / "large.log"
    lines = 100_000
    path.write_text(
        "".join((RELEVANT if n % 200 == 0 else ORDINARY).format(n=n) for n in range(lines))
    )
    started = time.process_time()
    analyze_kernel_logs([Source(path)], Context(node="n1"))
    # 300,000 to 500,000 lines a second are normal. The bound is a quarter of the promised 150,000,
    # for a busy machine.
    assert lines / (time.process_time() - started) > 37_500
