"""What makes parsing fast, as a count; `bench/inspect_speed.py` measures it."""

from pathlib import Path
from unittest.mock import patch

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.kernel.analysis import analyze_kernel_logs
from outrider.parsers.kernel.kernel_log import KernelLog

ORDINARY = (
    "[{n}.000001] perf: interrupt took too long ({n} > 2500), lowering "
    "kernel.perf_event_max_sample_rate to 79500\n"
)
RELEVANT = (
    "[{n}.000001] NVRM: Xid (PCI:0000:3b:00): 31, pid={n}, name=train_moe, Ch 00000012, intr "
    "00000000. MMU Fault\n"
)


def test_only_the_relevant_lines_of_a_large_log_are_parsed(tmp_path: Path) -> None:
    path = tmp_path / "large.log"
    lines = 100_000
    path.write_text(
        "".join((RELEVANT if n % 200 == 0 else ORDINARY).format(n=n) for n in range(lines))
    )
    with patch.object(KernelLog, "feed", autospec=True, side_effect=KernelLog.feed) as feed:
        analyze_kernel_logs([Source(path)], Context(node="n1"))
    assert lines // 200 <= feed.call_count < lines // 100
