"""No input crashes a parser or takes long: random text, and real lines cut and combined.

For a longer run, use `fuzz_with_coverage.py` (atheris, coverage-guided).
"""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from detectors.inspect.context import Context
from detectors.inspect.input.sources import Source
from detectors.inspect.kernel import analysis as kmsg
from detectors.inspect.scrapes import analysis
from outrider.base.errors import InputError
from outrider.parsers.kernel.kernel_log import LITERALS, KernelLog, relevant_lines
from outrider.parsers.kernel.sxid import parse_sxid
from outrider.parsers.kernel.xid import parse_xid
from outrider.parsers.scrapes.exposition import BadSampleError, ExpositionReader
from outrider.parsers.text.kernel_log_prefix import split_record

SEEDS = [
    "[  100.1] NVRM: Xid (PCI:0000:3b:00): 79, pid='<unknown>', name=<unknown>, GPU has "
    "fallen off the bus.",
    "3,1227,437812449932,-;NVRM: Xid (PCI:0000:01:00 GPU-I:05 GPU-CI:02): 94, pid=7, name=a, "
    "b, Contained: SM (0x1). RST: No, D-RST: No",
    "Mar 12 07:10:02 n1 kernel: [1.0] nvidia-nvswitch3: SXid (PCI:0000:c5:00.0): 20034, "
    "Fatal, Link 46 LTSSM Fault Up (First)",
    "[1.0] NVRM: Xid (PCI:0000:b9:00): 149, NETIR_LINK_EVT  Fatal   XC0 i0 Link 09 "
    "(0x025525c6 0x00000000 0x0 0x0 0x0 0x0)",
    "[1.0] NVRM: Xid (PCI:0000:5c:00): 74, NVLink: fatal error detected on link 11(0x10000, "
    "0x0, 0x0, 0x0, 0x0, 0x0, 0x0)",
    "[1.0] mlx5_core 0000:5d:00.0: 63.008 Gb/s available PCIe bandwidth, limited by 8.0 GT/s "
    "PCIe x8 link at x (capable of 252.0 Gb/s)",
    "[1.0] EDAC MC0: 1 CE memory read error on CPU_SrcID#0_MC#0_Chan#0_DIMM#0 (channel:0)",
    "[1.0] oom-kill:constraint=CONSTRAINT_MEMCG,nodemask=(null),task=python3,pid=4411,uid=1000",
    "[1.0] pcieport 0000:3a:00.0: AER: Uncorrectable (Fatal) error message received from "
    "0000:3b:00.0",
    '{"_TRANSPORT":"kernel","MESSAGE":"NVRM: Xid (PCI:0000:3b:00): 79, '
    'x","__REALTIME_TIMESTAMP":"1"}',
    'DCGM_FI_DEV_XID_ERRORS{gpu="5",UUID="GPU-1",Hostname="n1"} 79',
    "# t=60",
]
seeds = st.sampled_from(SEEDS)
pieces = st.one_of(
    seeds,
    st.sampled_from(LITERALS),
    st.text(max_size=40),
    st.sampled_from(["(", "0x", ", ", "{", '"', "[[", " " * 50]),
)
lines = st.one_of(
    st.lists(pieces, max_size=12).map("".join),
    st.tuples(seeds, st.integers(0, 200), st.integers(0, 200), st.text(max_size=10)).map(
        lambda s: s[0][: s[1]] + s[3] + s[0][s[2] :]
    ),
    st.tuples(seeds, st.integers(1, 3000)).map(lambda s: s[0] + s[0][-1:] * s[1]),
)
quick = settings(
    max_examples=300, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)


@quick
@given(lines)
def test_random_lines_raise_no_exception(line: str) -> None:
    log = KernelLog(bare=True, user_records=True)
    for _ in range(2):
        log.feed(line)
    parse_xid(line)
    parse_sxid(line)
    split_record(line)
    with suppress(BadSampleError):
        ExpositionReader().feed(line)


@pytest.mark.slow
@quick
@given(st.lists(lines, max_size=8))
def test_inspect_accepts_random_files(tmp_path: Path, file_lines: list[str]) -> None:
    path = tmp_path / "file"
    path.write_text("\n".join(file_lines), encoding="utf-8", errors="replace")
    context = Context(node="n1")
    for finding in kmsg.analyze_kernel_logs([Source(path)], context).findings:
        finding.to_json()
    with suppress(InputError):
        for finding in analysis.analyze_scrapes([Source(path)], context).findings:
            finding.to_json()


@quick
@given(st.lists(lines, max_size=8), st.integers(1, 5))
def test_finds_relevant_lines_with_their_numbers(file_lines: list[str], first: int) -> None:
    block = "\n".join(line.replace("\n", " ") for line in file_lines)
    expected = [
        (n, line)
        for n, line in enumerate(block.split("\n"), first)
        if any(literal in line for literal in LITERALS)
    ]
    found = dict(relevant_lines(block.encode("utf-8", "replace"), first))
    assert {n: found.get(n) for n, _ in expected} == {
        n: line.encode("utf-8", "replace").decode().removesuffix("\r") for n, line in expected
    }


#: Lines on which a pattern with unbounded backtracking takes minutes.
SLOW_LINES = [
    "[" + " " * 20_000,
    "[1.0] " + "NVRM: Xid (PCI:" + "0" * 20_000,
    "[1.0] NVRM: Xid (PCI:0000:3b:00): 45, pid=1, name=" + ", Ch" * 5_000,
    "[1.0] NVRM: Xid (PCI:0000:3b:00): 74, NVLink: link 1(" + "0x0, " * 5_000,
    "[1.0] NVRM: Xid (PCI:0000:b9:00): 149, " + "NETIR_LINK_EVT " * 2_000,
    "[1.0] EDAC MC0: 1 CE " + "on " * 10_000,
    "[1.0] oom-kill:constraint=X" + ",task=" * 5_000,
    "[1.0] pcieport " + "0000:3a:00.0: AER: " * 2_000,
    "[1.0] mlx5_core 0000:5d:00.0: " + "limited by x8 link at " * 2_000,
    "[1.0] ceph: " + "mds0 " * 10_000,
    "[1.0] scratch-OST0003" + "-OST0003" * 5_000 + " Lustre: Connection to",
    "[1.0] XFS (" + "(" * 10_000,
    "a" * 50_000 + ": [1.0]",
    "a:" * 20_000,
    "{" * 20_000,
    "\\x4" * 10_000,
    'm{a="' + "\\" * 20_000,
    "m{" + 'a="b",' * 5_000,
]


@pytest.mark.timeout(60)
@pytest.mark.parametrize("line", SLOW_LINES, ids=range(len(SLOW_LINES)))
def test_a_line_that_invites_backtracking_does_not_hold_up_the_next(line: str) -> None:
    log = KernelLog(bare=True)
    log.feed(line)
    parse_xid(line)
    parse_sxid(line)
    with suppress(BadSampleError):
        ExpositionReader().feed(line)
    assert log.feed("[2.0] NVRM: Xid (PCI:0000:3b:00): 31, pid=1, Ch 00000012").value == 31
