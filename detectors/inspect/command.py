"""The command `outrider inspect`: open the files, guess their kinds, analyze them, print findings.

Findings of several kinds of files are joined if they have one cause: files that are given together
are taken to be of one time. A fault of a GPU, port or machine (kernel log, metrics) explains what a
job's log reports of the same machine; it never explains a program's own error.
"""

import json
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import click
import msgspec

from detectors.core.rules.gpus.gpu_xid_cases import PRECEDENCE
from detectors.inspect.context import Context, load_context
from detectors.inspect.findings import EVIDENCE_MAX, EvidenceLine, Finding, finding, strongest_first
from detectors.inspect.history.options import HistoryOptions, history_options
from detectors.inspect.kinds import (
    KINDS,
    analyzer_of,
    check_readable,
    doubt,
    kind_by_messages,
    kind_of,
    program_report,
)
from detectors.inspect.mixed import OtherLines
from detectors.inspect.program_xids import is_open_gpu_error
from detectors.inspect.results import goes_on_after, is_only_a_result
from detectors.inspect.sources import HEAD_BYTES, TAIL_BYTES, Progress, Source
from detectors.inspect.terminal_text import print_findings, print_harmless
from detectors.inspect.unknown_kernel_lines import unknown_of_kernel
from detectors.inspect.unknown_lines import (
    failure_before,
    is_fatal,
    unknown_of_job,
)
from detectors.inspect.unread import LineSample, Unread, last_cut_traceback, unread_finding
from outrider.catalogue import RESPONSES
from outrider.cli.options import config_option
from outrider.cli.warnings import warn
from outrider.errors import InputError, OutriderError
from outrider.host_names import HostNames
from outrider.signals import Subject

#: An input that is smaller and has fewer files is read before anyone could read a progress bar.
PROGRESS_BYTES_MIN: Final = 32 << 20
PROGRESS_FILES_MIN: Final = 200
#: Files for which a doubt about the answer is printed.
DOUBTS_MAX: Final = 5
#: Of so many files, less of each beginning is kept, which decides about its kind: 320 MiB in all.
MANY_FILES: Final = 1000
SHORT_HEAD_BYTES: Final = 1 << 14
SHORT_TAIL_BYTES: Final = 1 << 12
#: A folder with more files does not hold the logs of one incident.
FILES_MAX: Final = 20_000


@click.command()
@click.argument("files", nargs=-1, type=click.Path(path_type=Path))
@click.option(
    "--kind", type=click.Choice(list(KINDS)), help="Kind of the files; guessed if not given."
)
@click.option(
    "--context",
    "context_file",
    type=click.Path(path_type=Path),
    help="JSON file with what is known about the site.",
)
@config_option
@click.option("--all", "show_all", is_flag=True, help="Show findings with response `ignore` too.")
@click.option("--json", "as_json", is_flag=True, help="One JSON object per finding and line.")
@history_options
def inspect(
    files: tuple[Path, ...],
    kind: str | None,
    context_file: Path | None,
    config: Path | None,
    show_all: bool,
    as_json: bool,
    **of_history: Any,
) -> int:
    """Find incidents in logs, dumps, metrics pages, traces and Prometheus.

    FILES are files, folders or - for standard input; files packed with gzip, bzip2, xz or zstd are
    read directly. Section [catalogue] of the configuration overrides codes and messages, and
    [detection] sets the limits for GPUs, loss and pace. The exit status is 1 if a finding needs an
    operator or an action or is about an error in a kernel log, 0 if none is, and 2 if a file cannot
    be read or is not understood. Lines that report something serious but cannot be read in full
    count as a finding.

    With --prometheus, or with saved answers of query_range as FILES, it lists the incidents of that
    time by date, with what Outrider would have done. Section [prometheus] has further settings.
    """
    past = HistoryOptions(**of_history)
    past.check(has_files=bool(files))
    inputs = [str(file) for file in files] or ["the store"]
    try:
        return _inspect(files, kind, context_file, config, past, show_all=show_all, as_json=as_json)
    except (OutriderError, click.ClickException, click.Abort, BrokenPipeError):
        raise
    except OSError as error:
        name = error.filename or inputs[0]
        raise InputError(f"cannot be read: {error.strerror or error}", file=name) from None
    except Exception as error:
        names = ", ".join(inputs[:3]) + (" .." if len(files) > 3 else "")
        _report_bug(names, kind or "any kind", error)
        return 2


def _inspect(
    files: tuple[Path, ...],
    kind: str | None,
    context_file: Path | None,
    config: Path | None,
    past: HistoryOptions,
    *,
    show_all: bool,
    as_json: bool,
) -> int:
    context = load_context(context_file, warn)
    if config is not None:
        from outrider.config.catalogue import CatalogueSection
        from outrider.config.site import read_config, site_policy

        site = read_config(config)
        context = replace(
            context, overrides=site.get(CatalogueSection), reading_limits=site_policy(site)
        )
    groups, is_complete = _open_by_kind(_find_files(files), kind, context) if files else ({}, True)
    opened = [source for sources in groups.values() for source in sources]
    if groups.keys() <= {"query_range"}:
        from detectors.inspect.history.trial import inspect_history

        return inspect_history(
            opened,
            past,
            config,
            context,
            is_complete=is_complete,
            show_all=show_all,
            as_json=as_json,
        )
    if past.wants_jobs:
        raise InputError("sacct's jobs need --prometheus, or only answers of query_range as files")
    with _progress(groups) as progress:
        for source in opened:
            source.on_progress(progress)
            source.note = warn
        by_kind, broken = _analyze_all(groups, context, guessed=kind is None)
    if not _not_understood(groups, guessed=kind is None):
        for source in groups.get("metrics", ()):
            if not source.is_understood and source.name not in broken:
                source.note_gap("has no series that Outrider knows, and was not judged")
    is_cut_off = any(source.is_cut_off for source in opened)
    is_complete = is_complete and not broken and not is_cut_off
    found = _joined(_with_one_name_each(by_kind))
    strange = (
        []
        if any(one.severity or one.fault == "job.planned_stop" for one in found) or broken
        else _unknown_failures(groups, context)
    )
    sources_read = [source for sources in groups.values() for source in sources]
    unread = unread_finding([source.unread for source in sources_read], found)
    notes = [one for one in found if not one.severity and one.data.message]
    is_judged = bool(broken) or len(found) > len(notes)
    found += [unread] if unread else []
    status = int(any(map(_needs_a_look, found)))
    for source in () if status or broken else groups.get("kmsg", ()):
        strange += [(source, line) for line in unknown_of_kernel(source, context.messages)]
    strange = [] if status else strange
    unknown = (
        [] if is_judged or status or is_cut_off else _not_understood(groups, guessed=kind is None)
    )
    shown = strongest_first(one for one in found if show_all or one.response != "ignore")
    if as_json:
        for one in shown:
            click.echo(json.dumps(one.to_json(), ensure_ascii=False))
    else:
        if not shown:
            print_harmless(found)
        if shown or (len(broken) + len(unknown) < len(opened) and not strange):
            print_findings(
                shown,
                sources=len(opened) - len(broken),
                kinds=list(groups),
                is_complete=is_complete,
            )
        _print_doubts(groups, by_kind, guessed=kind is None)
    if strange:
        source, line = strange[0]
        said = (
            f"line {line.line} reports a failure that Outrider does not know: {line.text[:200]!r}"
        )
        raise InputError(said, file=source.name)
    if unknown:
        said = "has no line that Outrider knows, so nothing can be said about it"
        said = "does not show whether its job ran or failed" if notes else said
        raise InputError(said, file=unknown[0].name)
    return 2 if broken or (not is_complete and not status) else status


def _needs_a_look(one: Finding) -> bool:
    """Return whether a finding keeps its input from being called healthy."""
    if one.response == "watch":
        return one.prevents_healthy_verdict or is_open_gpu_error(one)
    return one.response != "ignore"


def _unknown_failures(
    groups: dict[str, list[Source]], context: Context
) -> list[tuple[Source, EvidenceLine]]:
    """Return failures that nothing explains. Those that end a job are added to its unread lines."""
    found = []
    for source in groups.get("train_log", ()):
        lines = unknown_of_job(source, context.messages)
        lines = [line for line in lines if not is_only_a_result(line.text)]
        if lines and not any(map(is_fatal, lines)) and goes_on_after(source, lines[-1].line):
            lines = []
        found += [(source, line) for line in lines]
        is_quoted = source.unread.job.count or source.unread.machine.count
        own = [line for line in groups["train_log"][0].unread.job.first if line.file == source.file]
        if (cut := last_cut_traceback(own)) is not None:
            source.unread.before_traceback = failure_before(
                source, cut.line, context.messages, or_complaint=True
            )
        for line in () if is_quoted else filter(is_fatal, lines):
            source.unread.job.add(line)
    return found


def _with_one_name_each(by_kind: dict[str, list[Finding]]) -> dict[str, list[Finding]]:
    """Give a node one name, where one input has it with a domain or in another case."""
    names = {one.subject.node for found in by_kind.values() for one in found}
    longest = HostNames()
    spellings: dict[str, list[str]] = {}
    for name in sorted(filter(None, names), key=lambda one: (-len(one), one)):
        host = longest.find(name) or name
        longest.add(host)
        spellings.setdefault(host, []).append(name)
    # These kinds join spellings themselves, so two of their names are two machines.
    apart = [{one.subject.node for one in by_kind.get(kind, ())} for kind in ("kmsg", "metrics")]
    same = {
        name: found[-1]
        for found in spellings.values()
        if all(len(nodes.intersection(found)) < 2 for nodes in apart)
        for name in found
    }

    def renamed(one: Finding) -> Finding:
        node = same.get(one.subject.node or "", one.subject.node)
        return replace(one, subject=msgspec.structs.replace(one.subject, node=node))

    return {kind: [renamed(one) for one in found] for kind, found in by_kind.items()}


def _not_understood(groups: dict[str, list[Source]], *, guessed: bool) -> list[Source]:
    """Return all sources if none of them has a line of a known form.

    The guess of any other kind rests on such lines.
    """
    sources = [source for one in groups.values() for source in one]
    doubtful = {"train_log", "metrics"} if guessed else {"train_log", "metrics", "kmsg"}
    known = any(source.is_understood for source in sources) or groups.keys() - doubtful
    return [] if known else sources


def _analyze_all(
    groups: dict[str, list[Source]], context: Context, *, guessed: bool
) -> tuple[dict[str, list[Finding]], list[str]]:
    """Return the findings by kind, and the names of files that could not be analyzed.

    Lines of another kind in a file are added to `groups` as an input of their own.
    """
    by_kind = {}
    broken: list[str] = []
    for kind in dict.fromkeys(("metrics", "dump", "kmsg", *KINDS)):  # each may add to later ones
        if kind not in groups:
            continue
        others = {source: OtherLines(source, kind) for source in groups[kind] if guessed}
        try:
            by_kind[kind], failed = _analyze(kind, groups[kind], context)
        except InputError as error:
            if len(groups) == 1 and not any(lines.excerpt() for lines in others.values()):
                raise
            click.echo(f"outrider: {error}", err=True)
            by_kind[kind] = []
            failed = [source.name for source in groups[kind]]
        broken += failed
        for source, lines in others.items():
            if (found := lines.excerpt()) is not None:
                other_kind, excerpt = found
                groups.setdefault(other_kind, []).append(excerpt)
                source.unread.job = LineSample()  # they are read now
    return {kind: by_kind[kind] for kind in groups}, broken


def _analyze(kind: str, sources: list[Source], context: Context) -> tuple[list[Finding], list[str]]:
    """Return the findings, and the names of files that could not be analyzed.

    A bug in Outrider is reported for the file that triggers it; the other files are analyzed.
    """
    try:
        return analyzer_of(kind)(sources, context), []
    except OutriderError:
        raise
    except Exception as error:
        if len(sources) == 1 or not all(source.can_read_again for source in sources):
            for source in sources:
                _report_bug(source.name, kind, error)
            return [], [source.name for source in sources]
    # Each file by itself shows which of them triggers the bug.
    alone = []
    for source in sources:
        source.unread = Unread()
        alone.append(_analyze(kind, [source], context))
    broken = [name for _, names in alone for name in names]
    sound = [source for source, (_, names) in zip(sources, alone, strict=True) if not names]
    if not broken or not sound:
        return [one for found, _ in alone for one in found], broken
    for source in sound:
        source.unread = Unread()
    found, failed = _analyze(kind, sound, context)
    return found, broken + failed


def _report_bug(name: str, kind: str, error: Exception) -> None:
    """Print one line about a bug in Outrider itself."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    place = f"{Path(frame.tb_frame.f_code.co_filename).name}:{frame.tb_lineno}" if frame else "?"
    click.echo(
        f"outrider: {name}: was not analyzed (as {kind}): a bug in Outrider, not in the file"
        f": {type(error).__name__} at {place}. Please report it with the lines that trigger it.",
        err=True,
    )


def _print_doubts(
    groups: dict[str, list[Source]], by_kind: dict[str, list[Finding]], *, guessed: bool
) -> None:
    """Print why an answer may be wrong.

    Either nothing was found in a file that may be of another kind, or a finding rests on lines that
    any program could have written.
    """
    doubts = 0
    for name, sources in groups.items():
        silent_kernel = name == "kmsg" and not by_kind[name]
        if name != "kmsg" and by_kind[name]:
            continue
        for source in sources:
            if source.is_cut_off and not by_kind[name]:
                continue  # it has a warning already
            why = program_report(source) if silent_kernel else doubt(source, name, guessed=guessed)
            doubts += why is not None
            if why is not None and doubts <= DOUBTS_MAX:
                click.echo(f"outrider: note: {why}", err=True)
    if doubts > DOUBTS_MAX:
        more = doubts - DOUBTS_MAX
        click.echo(f"outrider: note: the same holds for {more} more files", err=True)


# --- input ---


#: A file (None: standard input), and whether it was named itself, not found in a folder.
_Input = tuple[Path | None, bool]


def _find_files(files: tuple[Path, ...]) -> list[_Input]:
    """Return all inputs, those in folders included."""
    named: list[_Input] = []
    for path in files:
        if str(path) == "-":
            named.append((None, True))
        elif os.path.isdir(path):
            inside = _files_in(path)
            if not inside:
                raise InputError("the folder is empty", file=str(path))
            named += [(one, False) for one in inside]
        elif path.parts[:1] in (("http:",), ("https:",)) and not os.path.exists(path):
            # It is not repeated: it may have a password, and `Path` has dropped a slash.
            raise InputError("an address is not a file: read a store with --prometheus URL")
        else:
            named.append((path, True))
    if len(named) > FILES_MAX:
        raise InputError(
            f"{len(named)} files are more than {FILES_MAX}: name the folder of one incident"
        )
    return named


def _files_in(folder: Path) -> list[Path]:
    """Return the files below a folder, and what cannot be reached there: opening it says why."""
    found: list[Path] = []
    errors: list[OSError] = []
    for parent, _, names in os.walk(folder, onerror=errors.append):
        paths = (Path(parent, name) for name in names if not name.startswith("."))
        found += [one for one in paths if os.path.isfile(one) or not os.path.exists(one)]
    return sorted(found + [Path(error.filename) for error in errors])


def _open_by_kind(
    named: list[_Input], kind: str | None, context: Context
) -> tuple[dict[str, list[Source]], bool]:
    """Open the files; return them by kind, and whether none is missed.

    A file that cannot be read or is of no known kind is skipped with a note. Only a folder's file
    of no known kind is not missed.
    """
    groups: dict[str, list[Source]] = {}
    skipped: list[InputError] = []
    missed: list[InputError] = []
    empty: list[str] = []
    many = len(named) > 1
    head_bytes = HEAD_BYTES if len(named) < MANY_FILES else SHORT_HEAD_BYTES
    tail_bytes = max(TAIL_BYTES // len(named), SHORT_TAIL_BYTES)
    for path, alone in _with_progress(named):
        source = None
        try:
            file = (str(path) if path else "-") if many else None
            source = Source(path, file=file, head_bytes=head_bytes, tail_bytes=tail_bytes)
            if not alone and not source.head and not source.early_damage:
                empty.append(source.name)  # a rank that had nothing to say
                continue
            check_readable(source, kind)
            found = kind_of(source, kind) or kind_by_messages(source, context)
            if found is None:
                raise InputError(
                    f"is not of a known kind ({', '.join(KINDS)}): name one with --kind",
                    file=source.name,
                )
        except InputError as error:
            if source is not None and source.early_damage:
                why = f"is damaged packed data: {source.early_damage}"
                missed.append(InputError(why, file=source.name))
            else:
                (missed if alone or source is None else skipped).append(error)
            continue
        groups.setdefault(found, []).append(source)
    skipped = missed + skipped
    if not groups:
        raise skipped[0] if skipped else InputError("is empty", file=empty[0])
    for refused in skipped[:5]:
        click.echo(f"outrider: skipped: {refused}", err=True)
    if len(skipped) > 5:
        click.echo(f"outrider: skipped {len(skipped) - 5} more", err=True)
    return groups, not missed


def _with_progress(named: list[_Input]) -> Iterable[_Input]:
    """Show a progress bar on a terminal while many files are opened."""
    if len(named) < PROGRESS_FILES_MIN or not sys.stderr.isatty():
        yield from named
        return
    from outrider.cli.terminal import progress_bar

    with progress_bar() as bar:
        yield from bar.track(named, description="opening")


@contextmanager
def _progress(groups: dict[str, list[Source]]) -> Iterator[Progress]:
    """Show a progress bar for large inputs on a terminal; yield the sources' callback."""
    sizes = [source.size for sources in groups.values() for source in sources]
    total = sum(sizes)
    is_short = total < PROGRESS_BYTES_MIN and len(sizes) < PROGRESS_FILES_MIN
    if is_short or not sys.stderr.isatty():
        yield lambda _count: None
        return
    from rich.progress import BarColumn, DownloadColumn, TimeRemainingColumn, TransferSpeedColumn

    from outrider.cli.terminal import progress_bar

    columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with progress_bar(*columns) as bar:
        task = bar.add_task("reading", total=total)
        yield lambda count: bar.update(task, advance=count)


# --- findings of several files with one cause ---

#: Kinds of files whose findings are about GPUs, ports and machines, and about the job on them.
_PARTS: Final = ("kmsg", "metrics", "report")
_JOBS: Final = ("train_log", "dump")
#: What a job's log reports when a part of its machine failed.
_EFFECTS: Final = frozenset(
    {
        "job.rank_exit",
        "job.hang",
        "job.app_error",
        "link.errors",
        "nic.down",
        "link.flapping",
        "node.lost",
        "gpu.other",
        "gpu.nvlink",
        "gpu.ecc_uncontained",
        "gpu.ecc_contained",
        "gpu.fallen_off_bus",
        "gpu.driver_hang",
        "gpu.missing",
    }
)
#: Faults that both the kernel and the ranks report -> what the ranks report.
_SHARED: Final = {
    "job.oom": frozenset({"job.rank_exit", "job.oom", "job.dataloader_stall"}),
    "storage.hang": frozenset({"job.hang"}),
}
#: Faults of a port and its cable: those of one port are one incident.
_PORT: Final = frozenset(
    {"link.flapping", "link.errors", "nic.down", "nic.degraded", "nic.congestion"}
)


def _joined(by_kind: dict[str, list[Finding]]) -> list[Finding]:
    """Return one finding per incident."""
    found = [one for findings in by_kind.values() for one in findings]
    if len(found) < 2:
        return found
    return settle(join(by_kind) if len(by_kind) > 1 else found)


def settle(found: list[Finding]) -> list[Finding]:
    """Join findings about one port, and silence `watch` next to a stronger finding.

    A finding with response `watch` is not an incident: where the same machine or job has one, it
    becomes `ignore` (shown with `--all`).
    """
    kept: list[Finding] = []
    for one in sorted(found, key=lambda each: -each.severity):
        same = next((other for other in kept if _same_port(other, one)), None)
        if same is None:
            kept.append(one)
        elif one.severity > RESPONSES.index("watch"):
            kept[kept.index(same)] = _merge(same, one, one.explanation)
    order = {id(one): place for place, one in enumerate(found)}
    kept.sort(key=lambda one: order.get(id(one), len(found)))
    loud = [one for one in kept if one.severity > RESPONSES.index("watch")]
    return [replace(one, response="ignore") if _is_beside(one, loud) else one for one in kept]


def _same_port(one: Finding, other: Finding) -> bool:
    return (
        {one.fault, other.fault} <= _PORT
        and one.subject.nic is not None
        and _same_part(one.subject, other.subject)
    )


def _is_beside(one: Finding, loud: list[Finding]) -> bool:
    if one.response != "watch":
        return False
    node, job = one.subject.node, one.subject.job
    return any(
        (node is not None and node == other.subject.node)
        or (job is not None and job == other.subject.job)
        for other in loud
    )


def join(by_kind: dict[str, list[Finding]]) -> list[Finding]:
    """Return all findings, with those of one cause joined.

    Args:
        by_kind: kind of the files -> their findings.
    """
    parts = _join_parts([one for kind in _PARTS for one in by_kind.get(kind, [])])
    rest = [
        one for kind, found in by_kind.items() if kind not in (*_PARTS, *_JOBS) for one in found
    ]
    for job in (one for kind in _JOBS for one in by_kind.get(kind, [])):
        cause = next((part for part in parts if _explains(part, job)), None)
        if cause is None:
            rest.append(job)
        else:
            text = f"The job's own log shows the effect: {job.observed or job.explanation}"
            parts[parts.index(cause)] = _merge(cause, job, text)
    return parts + rest


def _join_parts(found: list[Finding]) -> list[Finding]:
    """Join what the kernel and metrics report about one part.

    The fault that explains the other names the finding.
    """
    unplaced = [one for one in found if _fits_several_machines(one, found)]
    kept: list[Finding] = []
    for one in sorted(found, key=lambda each: (-each.severity, _precedence(each))):
        if one in unplaced:
            continue
        same = next(
            (
                other
                for other in kept
                if _same_part(other.subject, one.subject) and not (_of_job(other) or _of_job(one))
            ),
            None,
        )
        if same is None:
            kept.append(one)
        else:
            kept[kept.index(same)] = _merge(same, one, one.explanation)
    return kept + unplaced


def _fits_several_machines(one: Finding, found: list[Finding]) -> bool:
    """Return whether a finding names no machine, and several have a finding about such a part."""
    if one.subject.node is not None:
        return False
    nodes = {other.subject.node for other in found if _same_part(one.subject, other.subject)}
    return len(nodes - {None}) > 1


def _of_job(one: Finding) -> bool:
    return one.fault.startswith("job.")


def _precedence(one: Finding) -> int:
    return PRECEDENCE.index(one.fault) if one.fault in PRECEDENCE else len(PRECEDENCE)


#: Names of parts of machines.
_PART_NAMES: Final = ("node", "uuid", "pci", "gpu", "nic", "mount", "server")


def _same_part(one: Subject, other: Subject) -> bool:
    """Return whether two subjects name one part.

    No name that both have may differ, and one of them must be finer than the machine.
    """
    mine, others = one.names(), other.names()
    shared = [key for key in _PART_NAMES if key in mine and key in others]
    return shared not in ([], ["node"]) and all(mine[key] == others[key] for key in shared)


def _explains(part: Finding, job: Finding) -> bool:
    """Return whether a fault of a part is the cause of what the job's log reports."""
    part_node = part.subject.node
    job_node = job.subject.node
    if part.state == "resolved" or (part_node and job_node and part_node != job_node):
        return False
    if part.fault in _SHARED:
        return job.fault in _SHARED[part.fault]
    if job.fault == "job.hang" and job.culprit == "gpu" and part.xids and part.culprit == "app":
        # A program's invalid access stops its GPU: the GPU is not to be blamed for the hang.
        return part.subject.gpu in (None, job.subject.gpu)
    if _of_job(part) or RESPONSES.index(part.response) < RESPONSES.index("drain"):
        return False
    if job.fault == "job.app_error":
        # A program's error comes from a GPU only if the log names that GPU.
        gpu = part.subject.gpu
        if gpu is None or gpu != job.subject.gpu:
            return False
    return job.fault in _EFFECTS


def _merge(cause: Finding, effect: Finding, text: str) -> Finding:
    """Return the cause with the evidence of its effect; `text` is added to the explanation."""
    half = EVIDENCE_MAX // 2
    merged = finding(
        cause.fault,
        effect.subject | cause.subject,
        f"{cause.explanation.rstrip('.')}. {text}",
        evidence=(*cause.evidence[:half], *effect.evidence[: EVIDENCE_MAX - half]),
        xids=tuple(dict.fromkeys((*cause.xids, *effect.xids))),
        culprit=cause.culprit,
        response=max(cause.response, effect.response, key=RESPONSES.index),
        repair=cause.repair,
        layers=tuple(dict.fromkeys((*cause.layers, *effect.layers))),
        decisive=cause.decisive,
        state=cause.state,
        next_steps=cause.next_steps,
        data=cause.data,
    )
    return replace(merged, headline=cause.headline)
