"""Random logs, dumps and contexts give valid findings or a clean error, never a crash."""

import json
import re
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from inspect_cases import findings_of

from detectors.inspect.context import make_context
from detectors.inspect.findings import Finding
from detectors.inspect.input.sources import Source
from outrider.base.errors import InputError
from outrider.catalogue import RESPONSES
from outrider.parsers.kernel import host_kernel_messages, sxid, xid
from outrider.parsers.training.scanner import GATES
from outrider.signals import Subject
from tests.inspect.dump.test_dump_variants import FLIGHTS, RAS_CASES, STACKS
from tests.inspect.kernel.test_kernel_logs import ORDINARY, PRETENDERS, SCENARIOS
from tests.inspect.train_log.test_train_log_variants import CASES, RANKS

LOG_LINES = sorted({line for case in CASES for line in case.text.splitlines()})
DUMP_LINES = sorted({line for case in [*STACKS, *RAS_CASES] for line in case.text.splitlines()})
RECORDS = sorted({line for case in FLIGHTS for line in case.text.splitlines()})
CONTEXTS: list[dict[str, Any]] = [
    {},
    {"job": None},
    {"job": "j1", "ranks": RANKS, "limits": {"train_s": 300}},
    {"phase": {"name": "eval", "elapsed_s": 10}},
]

KERNEL_LINES = sorted({line for text, _ in SCENARIOS.values() for line in text.splitlines()})
KERNEL_LINES += [*ORDINARY.splitlines(), *PRETENDERS.splitlines()]
PAGE_LINES = [
    "# t=60",
    'DCGM_FI_DEV_XID_ERRORS{gpu="5",UUID="GPU-1",Hostname="n1"} 79',
    'up{instance="n1:9100"} 1',
]
EVENTS = ("port error", "port active", "local catastrophic error", "LID change")
NCCL_LINES = [
    f"n{node}:7:9 [0] NCCL WARN NET/IB : {device}Got async event : {event}"
    for node in (1, 2)
    for device in ("", "mlx5_0:1 ")
    for event in EVENTS
]


def patterns(*modules: ModuleType) -> Iterator[re.Pattern[str]]:
    for module in modules:
        yield from (value for value in vars(module).values() if isinstance(value, re.Pattern))


#: Patterns of the rules, from which matching lines are generated.
JOB_PATTERNS = [rule.pattern for _, rules in GATES for rule in rules]
KERNEL_PATTERNS = list(patterns(host_kernel_messages, sxid, xid))
#: Text in places where a number is expected.
NO_NUMBERS = ["", "-1", "--9", "0", "1.5.2", "..", "nan", "inf", "1e999", "9" * 30, "\u0663", "[]"]


def changed(known: list[str], rules: list[re.Pattern[str]]) -> st.SearchStrategy[str]:
    """Return real lines, also cut, joined, without their numbers, or made from a rule."""
    real = st.sampled_from(known)
    place = st.integers(0, 200)
    cut = st.tuples(real, place, real, place).map(
        lambda drawn: drawn[0][: drawn[1]] + drawn[2][drawn[3] :]
    )
    other = st.tuples(real, st.sampled_from(NO_NUMBERS), st.integers(0, 12)).map(
        lambda drawn: re.sub(
            r"\d+(?:\.\d+)?",
            lambda word: drawn[1] if word.start() % 13 == drawn[2] else word[0],
            drawn[0],
        )
    )
    made = st.sampled_from(rules).flatmap(st.from_regex)
    made = made.map(lambda text: "[7.5] " + text.replace("\n", " "))
    return st.one_of(real, cut, other, made)


def analyzed(text: str, context: dict[str, Any], kind: str) -> list[Finding]:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "input.txt"
        path.write_text(text, encoding="utf-8", errors="replace")
        return findings_of(kind, [Source(path)], make_context(json.loads(json.dumps(context))))


def check(found: list[Finding]) -> None:
    for finding in found:
        shown = json.loads(json.dumps(finding.to_json()))
        assert shown["response"] in RESPONSES and shown["explanation"]
        assert len(shown["evidence"]) <= 20


@pytest.mark.slow
@settings(max_examples=120, deadline=None)
@given(
    st.lists(st.sampled_from(LOG_LINES) | st.text(max_size=60), max_size=40),
    st.sampled_from(CONTEXTS),
)
def test_analyzes_log_lines_in_any_order(lines: list[str], context: dict[str, Any]) -> None:
    check(analyzed("\n".join(lines) + "\n", context, "train_log"))


@settings(max_examples=80, deadline=None)
@given(
    st.lists(st.sampled_from(DUMP_LINES) | st.text(max_size=60), max_size=60),
    st.sampled_from(CONTEXTS),
)
def test_analyzes_or_refuses_stack_lines_in_any_order(
    lines: list[str], context: dict[str, Any]
) -> None:
    try:
        check(analyzed("\n".join(lines) + "\n", context, "dump"))
    except InputError as error:
        assert "\n" not in str(error)


@settings(max_examples=80, deadline=None)
@given(st.lists(st.sampled_from(RECORDS), min_size=1, max_size=12), st.sampled_from(CONTEXTS))
def test_analyzes_any_mixture_of_flight_records(lines: list[str], context: dict[str, Any]) -> None:
    check(analyzed("\n".join(lines) + "\n", context, "dump"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "known", "rules"),
    [
        ("train_log", LOG_LINES + NCCL_LINES * 3, JOB_PATTERNS),
        ("kmsg", KERNEL_LINES, KERNEL_PATTERNS),
        ("dump", DUMP_LINES + RECORDS, KERNEL_PATTERNS),
        ("metrics", PAGE_LINES, KERNEL_PATTERNS),
    ],
)
def test_analyzes_or_refuses_damaged_lines(
    kind: str, known: list[str], rules: list[re.Pattern[str]]
) -> None:
    @settings(max_examples=100, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(changed(known, rules), min_size=1, max_size=8), st.sampled_from(CONTEXTS))
    def run(lines: list[str], context: dict[str, Any]) -> None:
        with suppress(InputError):
            check(analyzed("\n".join(lines) + "\n", context, kind))

    run()


@pytest.mark.parametrize("event", EVENTS)
def test_analyzes_port_event_without_a_device_name(event: str) -> None:
    for line in NCCL_LINES:
        if event in line:
            check(analyzed(line + "\n", {}, "train_log"))


def test_folder_of_rank_logs_is_one_incident(tmp_path: Path) -> None:
    """File names identify the ranks, and time stamps order the lines."""
    waits = "2026-06-11 03:12:51 ncclRemoteError: A call failed possibly due to a network error.\n"
    for rank in range(3):
        text = (
            "2026-06-11 03:12:02 torch.OutOfMemoryError: CUDA out of memory.\n"
            if rank == 2
            else waits
        )
        (tmp_path / f"rank_{rank}.log").write_text(
            "2026-06-11 03:00:00 INFO starting\n" * 50 + text
        )
    sources = [Source(path, file=str(path)) for path in sorted(tmp_path.iterdir())]
    found = findings_of("train_log", sources, make_context({"job": "j1"}))
    assert [(finding.fault, finding.subject) for finding in found] == [
        ("job.oom", Subject(job="j1", rank=2))
    ]
    assert found[0].evidence[0].file == str(tmp_path / "rank_2.log")


@pytest.mark.parametrize(
    ("kind", "line"),
    [
        (
            "kmsg",
            "[1.0] mlx5_core 0000:5d:00.0: . Gb/s available PCIe bandwidth, limited by x8 link at y"
            " (capable of .. Gb/s",
        ),
        ("kmsg", "[Mon Mar  2 07100200 2026] NVRM: Xid (PCI:0000:3b:00): 79"),
        ("train_log", "[rank1] Rank --9 failed to pass monitoredBarrier"),
        ("train_log", "2026-06-11 03:12:00 low on resource: --9"),
    ],
)
def test_invalid_numbers_cause_no_crash(kind: str, line: str) -> None:
    check(analyzed(line + "\n", {}, kind))


@pytest.mark.parametrize(
    "context",
    [
        '{"topology": {"nics": 7}}',
        '{"inventory": [{"pci": {}}]}',
        '{"inventory": [{"node": ["n1"]}]}',
        '{"expected": {"gpus": NaN}}',
        '{"phase": {"name": {}}}',
        '{"limits": {"train_s": 1e999}}',
    ],
)
def test_refuses_context_with_wrong_types(context: str) -> None:
    with pytest.raises(InputError, match="must be"):
        make_context(json.loads(context))
