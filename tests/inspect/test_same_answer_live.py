"""`outrider inspect` and live witnesses name the same fault for the same signals.

Each kernel log, metrics page and step log of the other tests is analyzed by `inspect`. Its signals
are also sent to three live witnesses and their council, while heartbeats arrive and a job runs on
the machines; the job stops where the log reports a fault that stops a job.

`inspect` judges in hindsight, so it does not wait for evidence that a file cannot hold. Live
witnesses do. For the fixtures in `AWAITED` both halves are checked: they hold back without that
evidence, and give the answer of `inspect` with it. Training logs with errors are compared in
`test_same_cause_live.py`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
import pytest
import test_exporter_scrapes
import test_port_scrapes
from inspect_cases import Case, findings_of, megatron, steps
from scrape_cases import page
from test_exporter_scrapes import gpus
from test_kernel_logs import SCENARIOS as KERNEL_LOGS
from test_kernel_logs import SITE as KERNEL_SITE
from test_train_log_variants import CASES

from collectors.logs import Logs
from detectors.inspect.context import Context, make_context
from detectors.inspect.findings import Finding, strongest_first
from detectors.inspect.input.sources import Source
from detectors.inspect.scrapes.series_table import read_table
from detectors.inspect.scrapes.signals import gpu_signals, signals
from detectors.inspect.train_log import step_metrics
from detectors.inspect.train_log.records import PROGRESS
from detectors.replay.runner import Replay
from detectors.replay.trace import TraceSignal
from outrider.catalogue import RESPONSES
from outrider.config.policy import Policy
from outrider.incidents import IncidentChange
from outrider.model.fleet import Auto, Fleet, Job, Node
from outrider.parsers.kernel.kernel_log import KernelLog
from outrider.parsers.training.scanner import Scanner
from outrider.signals import Signal, StepPayload

#: Seconds of ordinary work before the first line of a fixture.
BEFORE_SECONDS: Final = 120.0
#: Seconds after the last line. Less than the limit after which a job without progress is restarted
#: whatever the reason.
AFTER_SECONDS: Final = 300.0
STEP_SECONDS: Final = 4.0
GPUS: Final = 8
#: Silence between two lines of a kernel log is cut to this, so that days replay in a second.
SILENCE_SECONDS_MAX: Final = 600.0
#: Keys that name a broken part. Ranks and jobs are left out: a log may not name them.
PART_KEYS: Final = ("node", "gpu", "pci", "nic", "switch", "mount", "server")

#: Fixtures of machines on which no job runs: an error while they boot, or one that a boot cured.
IDLE_MACHINES: Final = frozenset(
    {
        "driver could not start a GPU",
        "an error that a boot has cured",
        "counters reset by a boot",
    }
)
#: Fixtures whose job stops after the last line. That is the second layer of evidence, without which
#: live witnesses only page an operator.
STOPPED_JOBS: Final = frozenset(
    {"a remap that the driver wants now", "nonfatal, and then the driver wants a reset"}
)

#: Fixtures in which the live incident is later replaced or escalated -> seconds after the first
#: line at which the answers are compared.
COMPARED_AFTER: Final = {
    "a lost GPU that a boot did not bring back": 5.0,  # then the reboot takes the incident over
    "all wait for one": 570.0,  # the end of the page; then the hard limit restarts the job
}

#: Returns the signals that follow those of a fixture on a real cluster.
Sequel = Callable[[Sequence[Signal]], list[Signal]]


def rank_exits(recorded: Sequence[Signal]) -> list[Signal]:
    return [Signal(t=recorded[-1].t + 0.2, kind="process_exit", job="j1", rank=0, value=-7)]


def each_error_ends_a_job(recorded: Sequence[Signal], *, one_job: bool = False) -> list[Signal]:
    sequel = []
    for number, error in enumerate(recorded, 1):
        job = "again" if one_job else f"job-{number}"
        sequel += [
            Signal(t=error.t - 2, kind="gpu_state", node="n1", gpu=7, pci=error.pci),
            Signal(t=error.t - 1, kind="job", job=job, value=number, data={"slots": [["n1", 7]]}),
            Signal(t=error.t + 1, kind="process_exit", job=job, rank=0, value=1),
        ]
    return sequel


def driver_reports_uncontained(recorded: Sequence[Signal]) -> list[Signal]:
    return [Signal(t=recorded[-1].t + 0.2, kind="xid", node="n1", gpu=3, value=95)]


def host_lacks_memory(recorded: Sequence[Signal]) -> list[Signal]:
    """Return another kill, which is not at a container's own limit."""
    last = recorded[-1]
    return [msgspec.structs.replace(last, t=last.t + 1, data={**last.data, "where": "host"})]


def slow_ranks(*ranks: int) -> Sequel:
    """Return steps that these ranks hold up in turn, from before the first reading on."""

    def sequel(recorded: Sequence[Signal]) -> list[Signal]:
        return [
            Signal(
                t=step * STEP_SECONDS,
                kind="step",
                job="j1",
                rank=rank,
                value=step,
                data={"compute_s": 3.9 if rank == ranks[step % len(ranks)] else 2.0},
            )
            for step in range(1, int(recorded[-1].t / STEP_SECONDS) + 10)
            for rank in range(2 * GPUS)
        ]

    return sequel


#: Fixture -> (live response without the awaited evidence, that evidence). A text is the name of the
#: fixture in which the same readings continue.
AWAITED: Final[dict[str, tuple[str, Sequel | str]]] = {
    "four programs on one GPU and unit": ("page", each_error_ends_a_job),
    "one interpreter, one unit of the die": ("page", each_error_ends_a_job),
    "a memory error that killed a process": ("drain", rank_exits),
    "out of memory": ("ignore", host_lacks_memory),
    "an uncorrectable error now": ("drain", driver_reports_uncontained),
    "a flood of corrected errors": ("page", slow_ranks(2)),
    "heat holds one GPU": ("page", slow_ranks(2)),
    "heat holds all GPUs of a machine": ("page", slow_ranks(1, 4, 6)),
    "a slow GPU without a reason": ("page", slow_ranks(2)),
    "PCIe repeats": ("ignore", "PCIe repeats, longer"),
    "blocks beyond correction on two scrapes": ("ignore", "blocks beyond correction, longer"),
    "divergence": ("ignore", "divergence, longer"),
    "constant-loss": ("ignore", "constant-loss, longer"),
    "resume-from-scratch": ("ignore", "resume-from-scratch, longer"),
}
#: Fixture whose fault heals -> the fixture that ends before that. A page cannot be taken back.
HEALED: Final = {"one-nan-that-healed": "one-nan-that-healed, until the NaN"}


@dataclass(frozen=True)
class Answer:
    """The strongest open fault that needs an operator or an action, with the broken part."""

    fault: str | None = None
    response: str = "ignore"
    part: tuple[tuple[str, Any], ...] = ()

    def is_about(self, other: Answer) -> bool:
        """Return whether no name that both give for the part differs."""
        mine, theirs = dict(self.part), dict(other.part)
        return all(str(mine[key]) == str(theirs[key]) for key in mine.keys() & theirs.keys())


def strongest(found: Iterable[Finding | IncidentChange]) -> Answer:
    """Return the strongest answer at `page` or above."""
    answers = [
        Answer(
            finding.fault,
            finding.response,
            tuple((key, value) for key, value in _names(finding).items() if key in PART_KEYS),
        )
        for finding in found
        if RESPONSES.index(finding.response) >= RESPONSES.index("page")
    ]
    return max(answers, key=lambda answer: RESPONSES.index(answer.response), default=Answer())


def _names(result: Finding | IncidentChange) -> dict[str, Any]:
    return result.subject.names()


def live(
    recorded: Sequence[Signal],
    context: Context | None = None,
    *,
    job: str | None = "j1",
    stops: float | None = None,
    dies: float | None = None,
    until: float = float("inf"),
) -> Answer:
    """Return what three live witnesses and their council say at the end.

    Args:
        recorded: the signals, in order of time, from `BEFORE_SECONDS` on.
        context: what the site knows of the machines.
        job: the name of the job on the machines; its steps are automatic unless `recorded` has
            them. None: there is no job.
        stops: when the job stops.
        dies: when machine n1 stops completely.
        until: later decisions are left out.
    """
    nodes = sorted({signal.node for signal in recorded if signal.node} | {"n1", "n2"})
    has_steps = any(signal.kind == "step" for signal in recorded)
    slots = tuple((node, gpu) for node in nodes for gpu in range(GPUS))
    fleet = Fleet(
        nodes=tuple(_node(node, context or Context()) for node in nodes),
        jobs=(Job(job=job, slots=slots),) if job else (),
        witnesses=("w1", "w2", "w3"),
        auto=Auto(heartbeat_s=1.0, step_s={job: STEP_SECONDS} if job and not has_steps else {}),
    )
    pauses = [
        TraceSignal(t=at, kind="pause", node="n1", data={"heartbeats": heartbeats})
        for at, heartbeats in ((stops, False), (dies, True))
        if at is not None
    ]
    replay = Replay(fleet, Policy(mode="observe"))
    changes: dict[str, IncidentChange] = {}
    decisions = []
    for signal in sorted([*recorded, *pauses], key=lambda signal: signal.t):
        decisions += replay.feed(signal)
    after = 0.0 if has_steps else AFTER_SECONDS  # a job whose steps end hangs
    for decision in [*decisions, *replay.finish(after_seconds=after)]:
        if isinstance(decision, IncidentChange) and decision.t <= until:
            changes[decision.incident] = decision
    return strongest(
        change
        for change in changes.values()
        # The exits of the other jobs of a sequel are incidents of their own.
        if change.event == "confirmed"
        and (change.fault != "job.rank_exit" or change.subject.job == job)
    )


def _node(name: str, context: Context) -> Node:
    gpus = {part.index: part for part in context.inventory if part.is_gpu and part.node == name}
    return Node(
        node=name,
        gpus=GPUS,
        pcis=tuple((gpus[n].pci or "") if n in gpus else "" for n in range(GPUS)),
        uuids=tuple((gpus[n].uuid or "") if n in gpus else "" for n in range(GPUS)),
    )


@dataclass(frozen=True)
class Inspected:
    """The answer of `inspect` to a fixture, its signals, and `live` for its machines."""

    answer: Answer
    signals: list[Signal]
    live: Callable[..., Answer]


def _kernel_signals(text: str, context: Context) -> dict[int, Signal]:
    """Return the signals of a kernel log by line number, on one clock that never goes back."""
    log = KernelLog()
    found: dict[int, Signal] = {}
    clock = 0.0
    now = BEFORE_SECONDS
    for number, line in enumerate(text.splitlines(), 1):
        signal = log.feed(line)
        if signal is None:
            continue
        data = signal.data
        if signal.t < clock - 5:
            data = {**data, "boot": "the next boot"}
            now += 60
        else:
            now += min(max(signal.t - clock, 1e-6), SILENCE_SECONDS_MAX)
        clock = signal.t
        part = None
        if signal.nic is not None or signal.pci is not None:
            part = context.nic(node="n1", nic=signal.nic, netdev=signal.nic, pci=signal.pci)
        nic = part.nic if part else signal.nic
        found[number] = msgspec.structs.replace(signal, t=now, node="n1", nic=nic, data=data)
    return found


def kernel_log(name: str, tmp_path: Path) -> Inspected:
    text, _ = KERNEL_LOGS[name]
    path = tmp_path / "kernel.log"
    path.write_text(text)
    context = make_context(KERNEL_SITE)
    found = strongest_first(findings_of("kmsg", [Source(path)], context))
    recorded = _kernel_signals(text, context)
    stops = dies = None
    if found and found[0].response == "restart":
        stops = recorded[found[0].evidence[0].line].t + 0.5
    for signal in recorded.values():
        if signal.data.get("event") == "panic":
            dies = signal.t + 0.1
    if name in STOPPED_JOBS:
        stops = max(signal.t for signal in recorded.values()) + 0.5
    job = None if name in IDLE_MACHINES else "j1"
    witness = partial(live, context=context, job=job, stops=stops, dies=dies)
    return Inspected(strongest(found), [*recorded.values()], witness)


METRICS_PAGES = {
    name: (text, site)
    for module, site in (
        (test_exporter_scrapes, test_exporter_scrapes.SITE),
        (test_port_scrapes, {}),
    )
    for name, (text, _) in module.SCENARIOS.items()
}
#: Short pages of `AWAITED`, continued until a live witness has enough readings.
METRICS_PAGES["PCIe repeats, longer"] = (
    page(*((t, gpus("DCGM_FI_DEV_PCIE_REPLAY_COUNTER", 1, g3=150 * t)) for t in range(0, 901, 30))),
    test_exporter_scrapes.SITE,
)
METRICS_PAGES["blocks beyond correction, longer"] = (
    page(*((t, test_port_scrapes.fleet(t, fec_uncorrectable_blocks=t * 50)) for t in (0, 60, 120))),
    {},
)
#: Pages on which the GPUs stop computing -> when they do, in the page's seconds.
GPUS_STOP = {"all wait for one": 60.0}


def metrics_page(name: str, tmp_path: Path) -> Inspected:
    text, site = METRICS_PAGES[name]
    path = tmp_path / "page.prom"
    path.write_text(text)
    context = make_context(site)
    found = strongest_first(findings_of("metrics", [Source(path)], context))
    table = read_table([Source(path)], context)
    recorded = [
        msgspec.structs.replace(signal, t=signal.t + BEFORE_SECONDS)
        for signal, _ in [*gpu_signals(table, context), *signals(table, context)]
    ]
    recorded.sort(key=lambda signal: signal.t)
    stops = None
    if name in GPUS_STOP:
        stops = GPUS_STOP[name] + BEFORE_SECONDS
    elif found and found[0].response == "restart":
        stops = recorded[-1].t
    job = None if name in IDLE_MACHINES else "j1"
    return Inspected(
        strongest(found), recorded, partial(live, context=context, job=job, stops=stops)
    )


def is_step_log(case: Case) -> bool:
    """Return whether a log has step lines, starts of the job and nothing else."""
    kinds = {record.kind for _, record in Scanner().feed(case.text.encode())}
    return "step" in kinds and kinds <= PROGRESS and "NVRM" not in case.text


STEP_LOGS = {case.name: case for case in CASES if is_step_log(case)}
#: Short logs of `AWAITED`, continued until a live witness has enough reports.
LONGER_LOGS = {
    "divergence, longer": steps(100, 60)
    + "".join(megatron(160 + n, f"{4 + n / 20:.6E}", "9.1") for n in range(60)),
    "constant-loss, longer": steps(100, 60, 11.0)
    + "".join(megatron(160 + n, "1.109441E+01", "0.310") for n in range(60)),
    "resume-from-scratch, longer": steps(4000, 60)
    + "successfully loaded checkpoint from /ckpt at iteration 4059\n"
    + steps(4060, 40, 9.8),
}
STEP_LOGS |= {name: Case(name, text) for name, text in LONGER_LOGS.items()}
STEP_LOGS[HEALED["one-nan-that-healed"]] = Case("NaN", steps(100, 6) + megatron(106, "nan", "nan"))


def step_log(name: str, tmp_path: Path) -> Inspected:
    recorded: list[Signal] = []

    judge = step_metrics.StepLines.judge

    def record(lines: step_metrics.StepLines, signal: Signal, payload: StepPayload) -> bool:
        t = BEFORE_SECONDS + STEP_SECONDS * len(recorded)
        said = msgspec.to_builtins(payload).items()
        data = {key: value for key, value in said if value is not None and key != "contents"}
        recorded.append(msgspec.structs.replace(signal, t=t, data=data))
        return judge(lines, signal, payload)

    case = STEP_LOGS[name]
    path = tmp_path / "train.log"
    path.write_text(case.text, encoding="utf-8")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(step_metrics.StepLines, "judge", record)
        found = findings_of("train_log", [Source(path)], make_context(case.context))
    job = next(str(signal.job) for signal in recorded)
    return Inspected(strongest(found), recorded, partial(live, job=job))


FIXTURES = [
    (read, name)
    for read, names in (
        (kernel_log, KERNEL_LOGS),
        (metrics_page, METRICS_PAGES),
        (step_log, STEP_LOGS),
    )
    for name in names
]


@pytest.mark.slow(quick=[f"{read.__name__}-{name}" for read, name in FIXTURES[::10]])
@pytest.mark.parametrize(("read", "name"), FIXTURES)
def test_live_witnesses_give_the_answer_of_inspect(
    read: Callable[[str, Path], Inspected], name: str, tmp_path: Path
) -> None:
    fixture = read(name, tmp_path)
    found = read(HEALED[name], tmp_path).answer if name in HEALED else fixture.answer
    until = float("inf")
    if name in COMPARED_AFTER:
        until = fixture.signals[0].t + COMPARED_AFTER[name]
    witnessed = fixture.live(fixture.signals, until=until)
    if name in AWAITED:
        meanwhile, sequel = AWAITED[name]
        assert witnessed.response == meanwhile and witnessed.is_about(found)
        assert RESPONSES.index(meanwhile) < RESPONSES.index(found.response)
        if isinstance(sequel, str):
            witnessed = fixture.live(read(sequel, tmp_path).signals)
        else:
            witnessed = fixture.live(fixture.signals + sequel(fixture.signals))
    assert (witnessed.fault, witnessed.response) == (found.fault, found.response)
    assert witnessed.is_about(found)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["a flood of corrected errors", "heat holds one GPU", "a slow GPU without a reason"]
)
@pytest.mark.parametrize("ranks", [(3,), (10,), (1, 4, 6)])
def test_slow_ranks_of_other_gpus_drain_nothing(
    name: str, ranks: tuple[int, ...], tmp_path: Path
) -> None:
    fixture = metrics_page(name, tmp_path)
    assert fixture.live(fixture.signals + slow_ranks(*ranks)(fixture.signals)).response == "page"


@pytest.mark.slow
def test_one_job_that_repeats_its_error_drains_nothing(tmp_path: Path) -> None:
    fixture = kernel_log("one interpreter, one unit of the die", tmp_path)
    attempts = each_error_ends_a_job(fixture.signals, one_job=True)
    assert fixture.live(fixture.signals + attempts).response == "page"


def test_tables_name_existing_fixtures() -> None:
    named = {*AWAITED, *HEALED, *COMPARED_AFTER, *IDLE_MACHINES, *STOPPED_JOBS}
    assert named <= {name for _, name in FIXTURES}


@pytest.mark.parametrize("source", ["log", Logs.name])
def test_line_that_a_job_prints_drains_no_node(source: str) -> None:
    data = {"event": "gpu_lost"}
    printed = Signal(t=BEFORE_SECONDS, kind="kernel", node="n1", data=data, source=source)
    assert live([printed], job=None).response == "page"
