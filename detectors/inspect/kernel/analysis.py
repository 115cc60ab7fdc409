"""Analyze kernel logs (kind `kmsg`): ring buffer or journal text, of one machine or of many."""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Final

import msgspec

from detectors.core.rules.network.nic_events import is_legitimate_refusal
from detectors.core.rules.network.port_links import BOOT_SECONDS
from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import EvidenceLine, Finding, finding, message_finding, part_finding
from detectors.inspect.input.machine_labels import NO_NAMES, MachineLabels, hosts_of_files
from detectors.inspect.input.sources import Source
from detectors.inspect.input.unread import Unread
from detectors.inspect.kernel.advice import with_advice
from detectors.inspect.kernel.boots import (
    Boots,
    all_starts,
    outer_stamps,
    report_date,
    unannounced_starts,
    without_explained_reboots,
)
from detectors.inspect.kernel.gpu_faults import (
    RECOVERY_ACTION,
    merge_by_gpu,
    merge_by_machine,
    with_reasons,
)
from detectors.inspect.kernel.nvlink_echoes import without_secondary_errors
from detectors.inspect.kernel.oops_traces import ModuleFrame, module_frame, with_module
from detectors.inspect.kernel.program_xids import as_seen_in_file, stopped_program
from detectors.inspect.kernel.unknown_lines import is_excerpt
from detectors.inspect.kernel.unused_links import lines_without_bridge, without_unused_ports
from detectors.inspect.kernel.warning_signs import as_unresolved_warnings
from detectors.inspect.reports.gpu_readings import quoted_findings
from detectors.inspect.signal_replay import UNNAMED_NODE, CodeKey, Recording, code_key
from outrider.catalogue import FAULTS
from outrider.catalogue.codes import CodeBook, CodeMeaning, read_code
from outrider.parsers.kernel.kernel_log import (
    BUG_REPORT,
    KernelLog,
    gpu_addresses,
    has_prefixes,
    message_signal,
    new_filter,
    relevant_lines,
)
from outrider.parsers.kernel.service_messages import read_host_report
from outrider.parsers.text.kernel_log_prefix import is_unread_report, split_record, split_wrapped
from outrider.parsers.text.mentions import without_mentions
from outrider.parsers.text.prefixes import Stamp, origin, visible_text
from outrider.parsers.training.trailing_errors import LINE_CHARS_MAX
from outrider.signals import Signal, Subject

#: Machines in one pile of logs; further ones are left out, with a warning.
MACHINES_MAX: Final = 100_000
#: Lines kept of one kind of event of one machine, and of one code of one device: a flood of the
#: same line adds nothing but a count.
_KEPT: Final = 2000
_KEPT_PER_CODE: Final = 200
#: Lines kept of all machines of one call, about 1.5 KiB each: 90 MiB in all. Of an event that comes
#: first after that, a few are kept all the same.
_KEPT_IN_ALL: Final = 60_000
_KEPT_LATE: Final = 10
#: Different lines, of one log and of all, that are kept for the search for unknown errors.
_FORMS: Final = 10_000
_FORMS_IN_ALL: Final = 200_000
#: Syslog gives the first lines of a boot nearly the same time.
_BOOT_LINES_SECONDS: Final = 60.0
#: Unannounced boots of a file that are told apart, and lines of an event that are dated by them.
_BOOTS_MAX: Final = 50
#: Lines that show when a log begins, and in which direction it runs.
_FIRST_LINES: Final = 100
#: Events below which the kernel prints where it was.
_TRACED: Final = ("oops", "soft_lockup", "hard_lockup", "hung_task")
_FOLLOW_A_GPU_FAULT: Final = ("gpu.driver_hang", "node.hung", "node.panic")
#: Entries of counts of memory errors -> the entry for one that is since the last reset.
_COUNTS: Final = {
    "tool_gpu_uncorrected": "tool_table_has_uncorrected",
    "tool_many_corrected": "tool_many_corrected",
}
_SCOPES: Final = (b" Volatile", b" Aggregate")
_SCOPE_LINES: Final = 8
_WITHDRAWN: Final = "device_plugin_withdrew_gpu"
_COUNT_OF_MEMORY: Final = (
    "Count them in the whole log. If they continue, replace the part they name."
)
_COUNT_OF_BUS: Final = (
    "Count them in the whole log. If they continue, reseat the device and its riser, and try "
    "pcie_aspm=off or a lower PCIe generation."
)

SignalLines = list[tuple[Signal, EvidenceLine]]


@dataclass(slots=True)
class _Machine:
    """The signals of one machine's logs."""

    signals: SignalLines = field(default_factory=list)
    counts: dict[str, int] = field(default_factory=dict)
    #: Lines of each code of each device, kept or not.
    codes: Counter[CodeKey] = field(default_factory=Counter)
    #: The newest line of each link and server that had too many: its state at the end counts.
    last: dict[str, tuple[Signal, EvidenceLine]] = field(default_factory=dict)
    #: The last line of each kind of event, kept or not.
    newest: dict[str, EvidenceLine] = field(default_factory=dict)
    #: Whether the lines are of a bug report, which quotes one boot from several logs.
    is_report: bool = False
    report_date: Stamp | None = None
    #: The first lines of boots that only an uptime or a heading shows.
    starts: Sequence[EvidenceLine] = ()
    #: The files that have its lines.
    sources: set[Source] = field(default_factory=set)
    #: Whether they are a few chosen lines, which do not show how often something happens.
    is_excerpt: bool = False
    #: Times of the kernel's lines at the beginning of the log.
    times: Sequence[float] = ()
    #: Addresses that harmless lines show to be GPUs; live, the driver is asked.
    gpus: set[str] = field(default_factory=set)
    #: Event of `_TRACED` -> its first line, and the first frame of a module in the trace below it.
    traces: dict[str, tuple[EvidenceLine, ModuleFrame | None]] = field(default_factory=dict)

    def ran_before(self, boot: Signal, line: EvidenceLine, events: int) -> bool:
        """Return whether the log begins well before a boot, which has `events` before it."""
        if self.is_newest_first:
            return events > 0
        is_later = bool(self.times) and boot.t - self.times[0] > _BOOT_LINES_SECONDS
        return is_later or line.line > (5 if events else 50)

    @property
    def is_newest_first(self) -> bool:
        """Whether the log runs backwards, as `journalctl -r` and log stores print it."""
        steps = [later - earlier for earlier, later in pairwise(self.times) if later != earlier]
        return len(steps) > 1 and max(steps) < 0

    def add(self, signal: Signal, line: EvidenceLine, *, late: bool) -> bool:
        """Add one signal; return whether it is kept.

        Args:
            late: many lines are kept already, so only few of a kind are added.
        """
        is_code = signal.kind in ("xid", "sxid")
        if is_code:
            self.codes[code_key(signal)] += 1
        key = _event_key(signal)
        seen = self.counts.get(key, 0)
        if len(self.counts) < _KEPT:
            self.counts[key] = seen + 1
            self.newest[key] = line
        most = _KEPT_LATE if late else _KEPT_PER_CODE if is_code else _KEPT
        if seen >= most or (len(self.signals) >= _KEPT * 10 and seen >= _KEPT_LATE):
            if signal.kind in ("link", "storage"):
                self.last[key] = (signal, line)
            return False
        self.signals.append((signal, line))
        return True


def _event_key(signal: Signal) -> str:
    """Return what the lines of one kind of event of one device have in common."""
    event = signal.value if signal.kind in ("xid", "sxid") else signal.data.get("event")
    event = signal.data["name"] if event == "message" else event
    return f"{signal.kind} {event} {signal.pci or signal.nic or signal.server}"


def analyze_kernel_logs(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return the incidents of each machine, and the lines that no rule has read."""
    machines: dict[str | None, _Machine] = {}
    unread = Unread()
    understood: set[str] = set()
    forms: dict[Source, list[EvidenceLine]] = {source: [] for source in sources}
    kept = 0
    named_by_others: set[str | None] = set()
    labels = MachineLabels()
    named_by_lines: set[str | None] = set()
    hosts = {} if context.node else hosts_of_files([source.name for source in sources])
    for source in sources:
        labels.begin_file(source.name, hosts.get(source.name))
        bare = not has_prefixes(source.head_text)
        log = KernelLog(bare=bare, book=context.messages)
        if not bare:
            understood.add(source.name)
        is_report = BUG_REPORT in source.head_text
        date = report_date(source.head_text) if is_report else None
        is_chosen = isinstance(source, Source) and is_excerpt(source)
        times = _first_times(source)
        host = None
        starts: deque[EvidenceLine] = deque(maxlen=_BOOTS_MAX)
        known = new_filter(context.messages)
        for number, block in source.numbered_blocks():
            has_pcie = False
            starts += unannounced_starts(block, number, source.file, is_report=is_report)
            labels.begin_block(number, block)
            # A short text was chosen by somebody who misses these links.
            by_design = set() if is_chosen else set(lines_without_bridge(block, number))
            lines = relevant_lines(block, number, known)
            for at, raw in (line for line in lines if line[0] not in by_design):
                signal = log.feed(raw)
                if signal is None and (report := _service_report(raw, context)) is not None:
                    signal = msgspec.structs.replace(report, t=log.t, node=report.node or host)
                    if report.node not in (None, origin(raw).node):
                        named_by_others.add(report.node)
                signal = _with_scope(signal, block, at - number)
                if signal is None:
                    if is_unread_report(raw):
                        line = EvidenceLine(line=at, text=raw.strip(), file=source.file)
                        unread.machine.add(line)
                    continue
                understood.add(source.name)
                has_pcie = has_pcie or signal.kind == "pcie"
                # A line without a name belongs to the machine that the lines before it name.
                host = host if signal.node in named_by_others else signal.node or host
                own = None if signal.node in NO_NAMES else signal.node
                name = own or labels.host_of(at, raw) or signal.node or host or context.node
                name = name and labels.spellings.host(name)
                if (machine := machines.get(name)) is None:
                    if len(machines) == MACHINES_MAX:
                        source.note_gap(f"has more than {MACHINES_MAX} machines: split it")
                        continue
                    machine = machines[name] = _Machine(
                        is_report=is_report, report_date=date, is_excerpt=is_chosen, times=times
                    )
                if isinstance(source, Source):  # the end of embedded lines is not that of a log
                    machine.sources.add(source)
                named_by_lines.add(signal.node)
                if kept < _KEPT_IN_ALL * 2:
                    line = EvidenceLine(line=at, text=raw.strip(), file=source.file)
                    kept += machine.add(signal, line, late=kept >= _KEPT_IN_ALL)
                    event = signal.data.get("event", "")
                    if event in _TRACED and event not in machine.traces:
                        machine.traces[event] = (line, module_frame(block, number, line))
            forms[source] += [
                EvidenceLine(
                    line=number + at,
                    text=sample[:LINE_CHARS_MAX].decode("utf-8", "replace").strip(),
                    file=source.file,
                )
                for at, sample in known.samples(block, min(_FORMS, _FORMS_IN_ALL // len(sources)))
            ]
            if len(machines) == 1 and has_pcie:
                next(iter(machines.values())).gpus |= gpu_addresses(block)
        of_file = (
            [found for found in machines.values() if source in found.sources] if starts else []
        )
        if len(of_file) == 1 and not of_file[0].is_newest_first:  # or uptimes cannot be compared
            of_file[0].starts = [*of_file[0].starts, *starts]
    is_one_report = len(sources) == 1 and is_report  # its headings name logs, not machines
    for note in labels.notes(is_node_known=context.node is not None or is_one_report):
        sources[0].note(note)
    if len(machines) == 1 and named_by_lines == {None}:  # one label may be a container's or a run's
        machines = {None: machines.popitem()[1]}
    # The site's name of a single machine takes precedence over the name in its log.
    alone = context.node if len(machines) == 1 and not named_by_others else None
    full_names = labels.spellings.full_names()
    found = [
        found
        for name, machine in machines.items()
        for found in _analyze_machine(alone or full_names.get(name or "", name), machine, context)
    ]
    xids = {
        line: msgspec.structs.replace(signal, node=full_names.get(name or "", name) or UNNAMED_NODE)
        for name, machine in machines.items()
        for signal, line in machine.signals
        if signal.kind == "xid" or signal.data.get("event") == "gpu_reset_required"
    }
    found = without_secondary_errors(found, xids, context)
    return FileBatch("kmsg", sources, found, unread=[unread], understood=understood, forms=forms)


def _service_report(line: str, context: Context) -> Signal | None:
    """Return the signal of a line that a tool or service wrote, or None."""
    if (report := read_host_report(line)) is not None:
        return report
    known = context.messages.find("service", without_mentions(visible_text(line)))
    signal = message_signal(known, line) if known else None
    return signal and msgspec.structs.replace(signal, node=signal.node or origin(line).node)


def _first_times(source: Source) -> list[float]:
    lines = source.head_text.split("\n", _FIRST_LINES)[:_FIRST_LINES]
    records = (split_record(line) or split_wrapped(line) for line in lines)
    return [record.t for record in records if record and record.t is not None]


def _analyze_machine(node: str | None, machine: _Machine, context: Context) -> list[Finding]:
    signals = machine.signals + sorted(machine.last.values(), key=lambda item: item[0].t)
    if machine.is_newest_first:
        signals = machine.signals[::-1]
    starts = [line for signal, line in signals if signal.data.get("event") == "boot"]
    is_in_order = not (machine.is_report or machine.is_newest_first)
    ends = [end for source in machine.sources for end in outer_stamps(source)]
    boots = Boots(
        all_starts(starts, machine.starts), machine.report_date, ends, is_in_order=is_in_order
    )
    found = [
        _with_detail(found, machine, context)
        for period in _split_report(signals, boots)
        for found in _replayed(node, machine, period, context)
    ]
    found = with_reasons(merge_by_gpu(found), machine.signals, context)
    found = _without_consequences(found) + _refused_commands(node, machine.signals, context)
    found = _with_withdrawn_gpus(found, node, machine.signals, context)
    codes = CodeBook(context.overrides)
    found = with_advice(
        [as_seen_in_file(candidate, codes) for candidate in found], machine.signals, context
    )
    if not context.inventory:  # many boards give a GPU fewer lanes by design
        narrow = [
            replace(candidate, response="watch")
            for candidate in found
            if candidate.fault == "gpu.slow"
        ]
        found = [candidate for candidate in found if candidate.fault != "gpu.slow"] + narrow
    found.sort(key=lambda found: found.fault == "nic.degraded")  # a stuck CPU makes a card time out
    found = as_unresolved_warnings(found or _few_corrected(node, machine), machine.signals, context)
    return merge_by_machine(_by_boot(found, boots, machine, context))


def _split_report(signals: SignalLines, boots: Boots) -> list[SignalLines]:
    """Set apart the old events of a bug report that its present boot does not have."""
    recent = {_event_key(signal) for signal, line in signals if not boots.is_before_dmesg(line)}
    present = [pair for pair in signals if _event_key(pair[0]) in recent]
    earlier = [pair for pair in signals if _event_key(pair[0]) not in recent]
    return [present, earlier] if earlier else [present]


def _by_boot(
    findings: list[Finding], boots: Boots, machine: _Machine, context: Context
) -> list[Finding]:
    """Mark the findings whose events have not occurred since the newest boot."""
    keys = {line: _event_key(signal) for signal, line in machine.signals}
    alike: dict[str, list[EvidenceLine]] = defaultdict(list)
    for line, key in keys.items():
        alike[key].append(line)

    def repeats(found: Finding) -> list[EvidenceLine]:
        own = {keys[line] for line in found.evidence if line in keys}
        newest = [machine.newest[key] for key in own if key in machine.newest]
        return newest + [line for key in own for line in alike[key][:_BOOTS_MAX]]

    findings = [boots.mark_age(found, repeats(found), context) for found in findings]
    return without_explained_reboots(findings, context)


def _with_withdrawn_gpus(
    found: list[Finding], node: str | None, signals: SignalLines, context: Context
) -> list[Finding]:
    """Report GPUs that the device plug-in has withdrawn, unless a severe GPU fault explains it.

    Its line about an Xid is judged as that Xid, which may be harmless; the GPU is gone anyway.
    """
    own = [
        (signal, line)
        for signal, line in signals
        if signal.data.get("name") == _WITHDRAWN or (signal.kind, signal.source) == ("xid", "log")
    ]
    lines = [line for _, line in own]
    matches = (context.messages.find("service", line.text) for line in lines)
    entry = next(
        (match.message for match in matches if match and match.message.name == _WITHDRAWN), None
    )
    if entry is None or entry.role != "cause":
        return found
    others = [candidate for candidate in found if candidate.data.message != _WITHDRAWN]
    quiet = [found for found in others if found.response in ("ignore", "watch")]
    if any(found.fault.startswith("gpu.") and found not in quiet for found in others):
        return others
    of_xids = [found for found in quiet if set(found.evidence) & set(lines)]
    uuids = {signal.uuid for signal, _ in own if signal.uuid}
    subject = Subject(node=node, uuid=uuids.pop() if len(uuids) == 1 else None)
    more = "".join(f" {xid.explanation.rstrip('.')}." for xid in of_xids[:1])
    withdrawn = message_finding(entry, subject, lines, more)
    return [withdrawn, *(found for found in others if found not in of_xids)]


def _with_detail(found: Finding, machine: _Machine, context: Context) -> Finding:
    """Add what the rest of the log shows about a finding, or lacks."""
    if found.fault == "node.reboot" and context.job_name is None:
        how = "after an orderly shutdown" if found.response == "watch" else "no shutdown is logged"
        why = f"The machine has booted again ({how}). The log does not show whether a job ran."
        return replace(found, explanation=why, decisive=False)
    for line, frame in machine.traces.values():
        if found.fault in ("node.panic", "node.hung") and frame and line in found.evidence:
            return with_module(found, frame)
    return found


def _few_corrected(node: str | None, machine: _Machine) -> list[Finding]:
    """Return corrected errors that are too few for a fault: a reader has come because of them."""
    signals = machine.signals
    memory = [line for signal, line in signals if signal.data.get("event") == "memory_corrected"]
    bus = [line for signal, line in signals if signal.data.get("aer") == "corrected"]
    of_gpu = any(gpu in line.text for gpu in machine.gpus for line in bus) or any(
        signal.data.get("driver") == "nvidia" for signal, _ in signals
    )
    why = "The hardware corrected these errors, and no data was lost. " + (
        "A few are normal, and many come from a failing part: this excerpt does not show which."
        if machine.is_excerpt
        else "So few are normal."
    )
    return [
        finding(
            fault,
            Subject(node=node),
            why,
            evidence=lines,
            culprit="none",
            response="watch" if machine.is_excerpt else "ignore",
            repair="none",
            decisive=False,
            next_steps=(
                _COUNT_OF_MEMORY if fault == "node.memory" else _COUNT_OF_BUS,
                *FAULTS[fault].first_commands,
            ),
        )
        for fault, lines in (("node.memory", memory), ("gpu.pcie" if of_gpu else "node.pcie", bus))
        if lines
    ]


def _replayed(
    node: str | None, machine: _Machine, signals: SignalLines, context: Context
) -> list[Finding]:
    """Return what the core's rules find for a machine and its parts."""
    recording = Recording([node], context)
    recording.code_lines = machine.codes
    first = signals[0][0].t if signals else 0.0
    if 0 < first < BOOT_SECONDS:  # a clock of the kernel's own, which begins at the boot
        recording.add(Signal(t=0.0, kind="kernel", data={"event": "boot"}))
    with_xid = [signal.pci for signal, _ in signals if signal.kind == "xid" and signal.pci]
    for pci in dict.fromkeys(with_xid + sorted(machine.gpus)):
        # A GPU's bus address may occur before the first line that shows that it is a GPU's.
        recording.add(Signal(t=first, kind="kernel", pci=pci, data={"event": "gpu_identity"}))
    quotes: SignalLines = []
    others = 0  # lines before a boot that are not about GPUs
    for signal, line in without_unused_ports(signals):
        event = signal.data.get("event")
        if event == "boot" and not machine.is_report and machine.ran_before(signal, line, others):
            # Not the first line of `dmesg`: a journal has earlier boots before it.
            data = {**signal.data, "boot": f"line {line.line}"}
            recording.add(msgspec.structs.replace(signal, data=data), line)
        elif event == "message" and _quotes_field(signal, context):
            quotes.append((signal, line))
        elif event == "oom" and "pid" in signal.data:
            rank = context.rank_of_process(signal.data["pid"])
            recording.add(msgspec.structs.replace(signal, rank=rank), line)
        else:
            recording.add(signal, line)
        if _is_reset(signal, context) and not machine.is_report:  # whose logs are in no order
            quotes.append((signal, line))
        others += signal.kind not in ("xid", "sxid")
    found = [*recording.findings(), *quoted_findings(node, quotes, context)]
    shown = {line for candidate in found for line in candidate.evidence}
    codes = [
        signal for signal in signals if signal[0].kind in ("xid", "sxid") and signal[1] not in shown
    ]
    return found + _counted(
        node, codes, context, is_alone=not any(candidate.xids for candidate in found)
    )


def _is_reset(signal: Signal, context: Context) -> bool:
    if signal.kind == "xid" and signal.value == RECOVERY_ACTION:
        return read_code(signal, CodeBook(context.overrides)).recovered
    return signal.data.get("event") in ("boot", "gpu_was_reset")


def _with_scope(signal: Signal | None, block: bytes, above: int) -> Signal | None:
    """Judge a count of memory errors by its heading. `above`: the lines before it in the block."""
    if signal is None or signal.data.get("name") not in _COUNTS:
        return signal
    lines = block.split(b"\n", above)[max(0, above - _SCOPE_LINES) : above]
    match [line.split()[-1] for line in lines if line.rstrip().endswith(_SCOPES)][-1:]:
        case [b"Aggregate"]:  # over the GPU's whole life
            return msgspec.structs.replace(signal, data={"event": "lifetime_count"})
        case [b"Volatile"]:
            return msgspec.structs.replace(
                signal, data={**signal.data, "name": _COUNTS[signal.data["name"]]}
            )
        case _:
            return signal


def _quotes_field(signal: Signal, context: Context) -> bool:
    """Return whether the rules for GPUs judge a line. A site's own response comes first."""
    entry = context.messages.named(signal.data["name"])
    return entry is not None and bool(entry.field) and entry.response is None


def _counted(
    node: str | None, signals: SignalLines, context: Context, *, is_alone: bool
) -> list[Finding]:
    """Return codes that ask for nothing (notices, Nonfatal errors, tests), one finding a class.

    Args:
        is_alone: no other code has a finding, so these do not follow from one.
    """
    codes = CodeBook(context.overrides)
    groups: dict[str, list[tuple[Signal, EvidenceLine, CodeMeaning]]] = {}
    for signal, line in signals:
        reading = read_code(signal, codes)
        if reading.response == "ignore" and not reading.recovered:
            groups.setdefault(reading.fault, []).append((signal, line, reading))
    found = []
    for fault, group in groups.items():
        first = group[0][0]
        kind = "SXid" if first.kind == "sxid" else "Xid"
        numbers = sorted({reading.code.code for _, _, reading in group})
        notes = dict.fromkeys(reading.note for _, _, reading in group if reading.note)
        subject = context.gpu_subject(node=node, pci=first.pci, uuid=first.uuid, index=first.gpu)
        found.append(
            finding(
                fault,
                subject | Subject(switch=first.switch, link=first.link),
                f"{kind} {', '.join(map(str, numbers))}: counted. {'; '.join(notes)}".strip(),
                evidence=[line for _, line, _ in group],
                culprit="none",
                response="ignore",
                repair="none",
                decisive=False,
            )
        )
        if is_alone and all(reading.role == "secondary" for _, _, reading in group):
            found[-1] = stopped_program(found[-1], numbers, codes)
    return found


def _without_consequences(found: list[Finding]) -> list[Finding]:
    """Leave out a panic, hung tasks and lock-ups below a GPU's fatal error."""
    fatal = (gpu for gpu in found if gpu.xids and gpu.response in ("drain", "restart"))
    start = next((line for gpu in fatal for line in gpu.evidence), None)

    def follows(other: Finding) -> bool:
        if start is None or other.xids or other.fault not in _FOLLOW_A_GPU_FAULT:
            return False
        return any(at.file == start.file and at.line > start.line for at in other.evidence[:1])

    return [other for other in found if not follows(other)]


def _refused_commands(node: str | None, signals: SignalLines, context: Context) -> list[Finding]:
    """Return the invalid commands that network devices refused; there is nothing to do."""
    devices: dict[str, SignalLines] = {}
    for signal, line in signals:
        if signal.data.get("event") == "nic_command" and is_legitimate_refusal(signal.data):
            devices.setdefault(signal.pci or signal.nic or "", []).append((signal, line))
    found = []
    for pci, lines in devices.items():
        part = context.nic(node=node, nic=pci, netdev=pci, pci=pci)
        processes = dict.fromkeys(int(signal.data["pid"]) for signal, _ in lines)
        askers = [
            context.processes.get(process, f"pid {process}") for process in list(processes)[:5]
        ]
        commands = sorted({str(signal.data["command"]) for signal, _ in lines})
        why = (
            f"The device refused {', '.join(commands)} {len(lines)} times, asked by "
            f"{', '.join(dict.fromkeys(askers))}: it does not support them, and is healthy."
        )
        name = (part.nic or part.netdev) if part else None
        subject = Subject(node=node, nic=name, pci=pci, job=context.job_name)
        evidence = [line for _, line in lines]
        found.append(
            part_finding(
                "nic.degraded",
                subject,
                why,
                evidence,
                context,
                response="ignore",
                culprit="none",
                repair="none",
            )
        )
    return found
