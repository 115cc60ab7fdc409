"""Analyze flight records, stack dumps and NCCL RAS output, all dumps of one kind together."""

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from detectors.inspect.context import Context
from detectors.inspect.dump.flight import DumpFile, analyze_flight_records
from detectors.inspect.dump.stacks import analyze_stacks
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.findings import EvidenceLine, Finding, finding
from detectors.inspect.input.sources import Source
from outrider.base.errors import InputError
from outrider.base.system.nesting import load_json
from outrider.parsers.dumps.flight import DUMP_BYTES_MAX, make_dump, read_json, read_pickle
from outrider.parsers.dumps.stacks import StackDump, parse_stacks
from outrider.parsers.tools.ras import RasPoll, RasRank, is_ras, parse_ras
from outrider.signals import Subject

#: A rank in a path, the surest form first. The recorder writes `<prefix><rank>`; collectors add
#: endings.
_RANK_IN_PATH: Final = (
    re.compile(r"(?<!local[_-])(?<!node[_-])rank[_=-]?(\d{1,7})(?!\d)[^/]*$"),
    re.compile(r"(?:^|/)rank[_=-]?(\d{1,7})/[^/]*$"),
    re.compile(r"(?:^|[/_-])(\d{1,7})(?:\.(?:jsonl?|pkl|pickle|txt|dump|gz|bz2|xz|zst))*$"),
)
_RANK_IN_JSON: Final = re.compile(r'"rank": ?(\d{1,7}),')


def analyze(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return the findings of all dumps; those of one kind are analyzed together.

    What cannot be used is left out with a warning.

    Raises:
        InputError: nothing is left: no dumps, damaged or empty ones, pickles with code in them.
    """
    ranks = _ranks(sources)
    flights = _FlightRecords(ranks)
    stacks = StackDump()
    found: list[Finding] = []
    locations: dict[int, str | None] = {}
    has_others = False
    for source in sources:
        head = source.head_text.lstrip()
        try:
            if source.head[:1] == b"\x80":
                flights.add(source, [read_pickle(source.read(DUMP_BYTES_MAX), source.name)])
            elif is_ras(head):
                found += analyze_ras(_ras_polls(source), context, source.file)
                has_others = True
            elif head[:1] in ("{", "[") or '"pg_' in head:
                flights.add(source, read_json(_text(source), source.name, _behind_prefix))
            else:
                _add(stacks, parse_stacks(source.lines()), source, ranks[source], locations)
                has_others = True
        except InputError as error:
            flights.errors[source] = error
            flights.damaged.add(ranks[source])
    flights.warn(has_others=has_others)
    found += analyze_flight_records(flights.dumps, context, flights.damaged)
    if stacks.processes or stacks.kernels:
        found += analyze_stacks(stacks, context, locations)
    return FileBatch("dump", sources, found)


class _FlightRecords:
    """The flight records of all sources, and what could not be read."""

    def __init__(self, ranks: dict[Source, int | None]) -> None:
        self._ranks = ranks
        self.dumps: list[DumpFile] = []
        #: Ranks whose dumps cannot be read; None: the rank is unknown too.
        self.damaged: set[int | None] = set()
        self.errors: dict[Source, InputError] = {}
        self._sources: list[Source] = []

    def add(self, source: Source, records: list[Any]) -> None:
        """Add the records of a source; a text stands for a line that is not JSON."""
        self._sources.append(source)
        is_single = sum(isinstance(raw, dict) for raw in records) <= 1
        rank = self._ranks[source] if is_single else None
        for number, raw in enumerate(records, 1):
            try:
                dump = make_dump(raw, rank)
            except InputError:
                why = f"record {number} is damaged or is not a flight record"
                self.errors.setdefault(source, InputError(why, file=source.name))
                if isinstance(raw, str) and "{" in raw:
                    named = _RANK_IN_JSON.search(raw)
                    self.damaged.add(int(named[1]) if named else rank)
                continue
            self.dumps.append(DumpFile(dump, number, source.file))

    def warn(self, *, has_others: bool) -> None:
        """Name what cannot be used.

        Raises:
            InputError: that is everything, and there are no dumps of other kinds.
        """
        if not any(file.dump.calls or file.dump.status for file in self.dumps):
            why = "has no recorded collective: set TORCH_FR_BUFFER_SIZE above 0"
            for source in self._sources:
                self.errors.setdefault(source, InputError(why, file=source.name))
            if self.errors and not has_others:
                raise next(iter(self.errors.values()))
        for source, error in self.errors.items():
            source.is_cut_off = True
            source.note(f"{error}; the rest was analyzed")
        nameless = {file.file for file in self.dumps if file.dump.rank is None}
        for source in self._sources:
            if source.file in nameless:
                source.note(f"{source.name}: the rank is unknown: name each dump's file rank_N")


def _text(source: Source) -> str:
    """Return the whole text, without what is around its lines."""
    content = bytearray()
    for _, block in source.numbered_blocks():
        content += block
        if len(content) > DUMP_BYTES_MAX:
            raise InputError(f"is larger than {DUMP_BYTES_MAX >> 20} MiB", file=source.name)
    return content.decode("utf-8", "replace")


def _ras_polls(source: Source) -> list[RasPoll]:
    """Return the polls of NCCL's RAS; its parser passes over what it cannot decode."""
    text = _text(source)
    polls = parse_ras(text)
    if not polls:
        read_json(text, source.name, str)  # raises if nesting is the reason
    return polls


def _behind_prefix(line: str) -> Any:
    """Return the object behind a time stamp or another prefix; the line if there is none."""
    try:
        return load_json(line[line.index("{") :])
    except ValueError:
        return line


def _ranks(sources: Sequence[Source]) -> dict[Source, int | None]:
    """Return the ranks in the paths, by the form that tells the most files apart."""
    forms = [
        {source: int(match[1]) for source in sources if (match := pattern.search(source.name))}
        for pattern in _RANK_IN_PATH
    ]
    forms.sort(key=lambda form: -len(set(form.values())))
    return {
        source: next((form[source] for form in forms if source in form), None) for source in sources
    }


def _add(
    stacks: StackDump,
    more: StackDump,
    source: Source,
    rank: int | None,
    locations: dict[int, str | None],
) -> None:
    if not more.processes and not more.kernels:
        raise InputError("holds no flight record, no stack and no RAS answer", file=source.name)
    for process in more.processes:
        locations[id(process)] = source.file
        if process.rank is None and process.node is None:
            process.rank = rank
    stacks.processes += more.processes
    stacks.kernels += more.kernels


def analyze_ras(polls: list[RasPoll], context: Context, file: str | None) -> list[Finding]:
    """Return at most one finding: dead before missing before failed before lagging."""
    last = polls[-1] if polls else None
    if last is None:
        return []
    if lost := last.dead or last.missing:
        return [_lost(lost, bool(last.dead), context, file)]
    if last.failed:
        rank = last.failed[0]
        return [
            finding(
                "job.rank_exit",
                _subject(rank, context),
                f"NCCL reports an error at this rank: {rank.text}.",
                evidence=_lines(last.failed, file),
                culprit="none",
                repair="investigate",
                layers=("communication",),
            )
        ]
    return _lagging(polls, context, file)


def _lost(lost: list[RasRank], dead: bool, context: Context, file: str | None) -> Finding:
    nodes = {rank.node for rank in lost if rank.node}
    subject = _subject(lost[0], context)
    everything = len(nodes) == 1 and len(lost) > 1
    what = "dead (unreachable for RAS)" if dead else "missing"
    return finding(
        "node.lost" if everything else "job.rank_exit",
        subject.without("rank", "gpu", "process") if everything else subject,
        f"{len(lost)} process{'es are' if len(lost) > 1 else ' is'} {what}: the others wait for "
        f"{'them' if len(lost) > 1 else 'it'}.",
        evidence=_lines(lost, file),
        culprit="node",
        repair="investigate",
        response="restart" if dead else "page",
        layers=("communication",),
        next_steps=("Check whether that host answers.",),
    )


def _lagging(polls: list[RasPoll], context: Context, file: str | None) -> list[Finding]:
    last = polls[-1]
    behind = {(comm, _name(rank)): rank for comm, ranks in last.lagging.items() for rank in ranks}
    if not behind:
        return []
    before = polls[-2] if len(polls) > 1 else None
    same = [
        rank
        for (comm, name), rank in behind.items()
        if before is not None
        and any(
            _name(old) == name and old.count == rank.count for old in before.lagging.get(comm, [])
        )
        and before.front.get(comm) == last.front.get(comm)
    ]
    if same:
        ranks = Counter(_name(rank) for rank in same)
        ras_rank = same[0]
        alone = len(ranks) == 1
        return [
            finding(
                "job.hang",
                _subject(ras_rank, context) if alone else context.job_subject,
                f"{'One rank lags' if alone else f'{len(ranks)} ranks lag'} behind the others by "
                "the same count in two polls: it does not come.",
                evidence=_lines(same, file),
                culprit="node" if alone else "none",
                response="restart",
                layers=("communication",),
            )
        ]
    ras_rank = next(iter(behind.values()))
    return [
        finding(
            "job.straggler",
            _subject(ras_rank, context),
            "Ranks differ in launched operations in one poll; healthy jobs do that for a moment. "
            "Poll again after 10 s.",
            evidence=_lines(list(behind.values()), file),
            response="watch",
            layers=("communication",),
        )
    ]


def _name(rank: RasRank) -> int | tuple[str | None, int | None]:
    return rank.rank if rank.rank is not None else (rank.node, rank.pid)


def _subject(ras_rank: RasRank, context: Context) -> Subject:
    node = (context.node_at(ras_rank.node) or ras_rank.node) if ras_rank.node else None
    at = context.rank_at(node, ras_rank.gpu) if ras_rank.gpu is not None else None
    rank = (
        ras_rank.rank if at is None else at
    )  # a rank in a communicator is the job's rank only in the world's
    return Subject(node=node, gpu=ras_rank.gpu, process=ras_rank.pid) | context.rank_subject(rank)


def _lines(ranks: list[RasRank], file: str | None) -> list[EvidenceLine]:
    return [EvidenceLine(line=rank.line, text=rank.text, file=file) for rank in ranks[:12]]
