"""The stage `split` for training logs: sort files into jobs, and their lines into attempts.

Files belong to one job unless something contradicts that: they have different job ids, the same
process dies in two of them, or they were written on different days. Then they are divided by job
id, by folder and by name, until no contradiction is left.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import PurePath
from typing import Final, NamedTuple

from detectors.inspect.input.sources import Source
from detectors.inspect.input.spool import InputSpool
from detectors.inspect.train_log.attempts import LogOutline, LogPart, outline_log
from detectors.inspect.train_log.restarts import APART_SECONDS, EndFilter
from detectors.inspect.train_log.rotated_logs import join_rotated
from outrider.catalogue.message_book import MessageBook
from outrider.parsers.text.prefixes import RANK_TAG

#: torchrun's `RUN/attempt_0/5/stderr.log`.
_ATTEMPT_FOLDER: Final = re.compile(r"(?:^|/)attempt_(\d{1,9})/\d+/[^/]+$")
#: `slurm-7_2.log` (a task of an array), `job_7/`, and the output files of schedulers:
#: `NAME-4711.out`, `NAME.o4711`. Ranks and nodes are numbered too, but seldom that high. In
#: `4711_2.out` and submitit's `4711_2_log.out`, the last number may be a rank.
_JOB_ID: Final = re.compile(
    r"(?:^|[-_.])(?:slurm|job(?:_?id)?)[-_]?(?P<named>\d{1,12}(?:_\d{1,7})?)(?![\da-z])"
    r"|(?:^|(?<!rank)(?<!node)(?<!worker)(?<!host)(?<!gpu)(?<!pid)[-_.])"
    r"(?P<output>[1-9]\d{3,11})(?:_\d{1,7}|(?:_\d{1,7}){1,2}_log)?\.(?:out|err)\b"
    r"|\.[oe](?P<pbs>[1-9]\d{2,11})$"
)
#: What tells the files of one job's processes apart.
_PROCESS_IN_NAME: Final = re.compile(r"(?:rank|node|worker|host|task)[-_.]?\d+|std(?:out|err)")


class AttemptLog(NamedTuple):
    """The lines of one start of a job, and its name for a reader, such as `attempt 2`."""

    name: str
    sources: list[Source]


class JobLogs(NamedTuple):
    """The attempts of one job, the earliest first. Its name is its id, or one of its files."""

    name: str
    attempts: list[AttemptLog]


@dataclass(frozen=True, slots=True, eq=False)
class _File:
    outline: LogOutline
    id_in_text: str | None
    id_in_name: str | None
    #: Ever finer names of the job that it may belong to: its folders, then its own name.
    groups: tuple[str, ...]
    #: The number of torchrun's folder for an attempt.
    attempt: int | None


def split_jobs(sources: Sequence[Source], spool: InputSpool, book: MessageBook) -> list[JobLogs]:
    """Return the jobs that some logs are of, in the order of their first files."""
    ends = EndFilter(book)
    outlines = [outline_log(source, spool, ends) for source in sources]
    files = [_describe(outline) for outline in join_rotated(outlines, ends)]
    id_of = _job_ids(files)
    groups = _group(files, id_of.get) if len(set(id_of.values())) > 1 else [files]
    jobs = [job for group in groups for job in _divide(group, depth=0)]
    ids = [next(filter(None, map(id_of.get, job)), None) for job in jobs]
    counts = Counter(ids)
    return [
        JobLogs(job_id if job_id and counts[job_id] == 1 else _main_file(job), _attempts(job))
        for job, job_id in zip(jobs, ids, strict=True)
    ]


def _job_ids(files: list[_File]) -> dict[_File, str]:
    """Return the known ids. A number in a name is none if the text contradicts it."""
    named = [file for file in files if file.id_in_name]
    tags = [(file, RANK_TAG.search(file.outline.source.head_text)) for file in named]
    ranks = {(file.id_in_name, tag[1]) for file, tag in tags if tag}
    in_text = {(file.id_in_name, file.id_in_text) for file in named if file.id_in_text}
    are_ranks = bool(ranks) and all(name == rank for name, rank in ranks)
    by_name = dict(in_text)
    is_contradicted = are_ranks or len(in_text) > len(set(by_name.values()))

    def id_by_name(name: str | None) -> str | None:
        if name is None or is_contradicted:
            return None
        return name if "_" in name else by_name.get(name, name)  # an array's task has two ids

    ids = {file: id_by_name(file.id_in_name) or file.id_in_text for file in files}
    return {file: job_id for file, job_id in ids.items() if job_id}


def _main_file(files: list[_File]) -> str:
    """Return the name of the first file in which a process dies, or else of the first file."""
    return next((file for file in files if file.outline.deaths), files[0]).outline.source.name


def _describe(outline: LogOutline) -> _File:
    name = outline.source.name
    folder = _ATTEMPT_FOLDER.search(name)
    *folders, last = PurePath(name[: folder.start()] if folder else name).parts or ("",)
    ids = (_JOB_ID.search(part.lower()) for part in (last, *folders[-1:]))
    named_id = next((match[match.lastgroup or 0] for match in ids if match), None)
    ids_in_text = (part.job_id for part in reversed(outline.parts))
    stem = PurePath(last).stem
    groups = (*folders, _PROCESS_IN_NAME.sub("", stem), stem)
    attempt = int(folder[1]) if folder else None
    return _File(outline, next(filter(None, ids_in_text), None), named_id, groups, attempt)


def _group(files: list[_File], key: Callable[[_File], object]) -> list[list[_File]]:
    groups: dict[object, list[_File]] = defaultdict(list)
    for file in files:
        groups[key(file)].append(file)
    return list(groups.values())


def _divide(files: list[_File], depth: int) -> Iterator[list[_File]]:
    """Yield the largest groups of files in which nothing contradicts a single job."""
    if all(len(file.groups) <= depth for file in files) or not _are_of_several_jobs(files):
        yield files
        return
    for group in _group(files, lambda file: file.groups[depth : depth + 1]):
        yield from _divide(group, depth + 1)


def _are_of_several_jobs(files: list[_File]) -> bool:
    """Return whether a process dies twice in one attempt, or a day passes between two files."""
    last = max((file.attempt or 0 for file in files), default=0)
    outlines = [file.outline for file in files if file.attempt in (None, last)]
    deaths = {death for outline in outlines for death in outline.deaths.items()}
    return len(deaths) > len(dict(deaths)) or _have_a_gap(outlines)


def _have_a_gap(outlines: list[LogOutline]) -> bool:
    periods = [outline.period for outline in outlines if outline.period]
    for is_yearless in (False, True):  # times without a year compare only with each other
        spans = sorted(
            (first.seconds, last.seconds)
            for first, last in periods
            if first.yearless == last.yearless == is_yearless
        )
        ends = accumulate((end for _, end in spans), max)
        if any(
            start - end > APART_SECONDS for (start, _), end in zip(spans[1:], ends, strict=False)
        ):
            return True
    return False


def _attempts(files: list[_File]) -> list[AttemptLog]:
    """Return a job's attempts. Each file's last part, without other evidence, is of the newest."""
    numbers = sorted({file.attempt for file in files if file.attempt is not None}, reverse=True)
    ages = {number: age for age, number in enumerate(numbers)}
    by_age: dict[int, list[LogPart]] = defaultdict(list)
    for file in files:
        newest_age = 0 if file.attempt is None else ages[file.attempt]
        for age, part in enumerate(reversed(file.outline.parts), newest_age):
            by_age[age].append(part)
    count = len(by_age)
    names = numbers if len(numbers) == count else range(count, 0, -1)
    ids = [next((part.job_id for part in by_age[age] if part.job_id), None) for age in range(count)]
    return [
        AttemptLog(
            f"attempt {names[age]}" if ids[age] in (None, ids[0]) else f"job {ids[age]}",
            [source for part in by_age[age] for source in (*part.rotated, part.source)],
        )
        for age in reversed(range(count))
    ]
