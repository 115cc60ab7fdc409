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
from detectors.inspect.train_log.attempts import LogOutline, outline_log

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
#: The clocks of two machines may differ by their time zones.
_APART_SECONDS: Final = 27 * 3600.0


class AttemptLog(NamedTuple):
    """The lines of one start of a job, and its name for a reader, such as `attempt 2`."""

    name: str
    sources: list[Source]


class JobLogs(NamedTuple):
    """The attempts of one job, the earliest first. Its name is its id, or one of its files."""

    name: str
    attempts: list[AttemptLog]


@dataclass(frozen=True, slots=True)
class _File:
    outline: LogOutline
    job_id: str | None
    #: Ever finer names of the job that it may belong to: its folders, then its own name.
    groups: tuple[str, ...]
    #: The number of torchrun's folder for an attempt.
    attempt: int | None


def split_jobs(sources: Sequence[Source], spool: InputSpool) -> list[JobLogs]:
    """Return the jobs that some logs are of, in the order of their first files."""
    files = [_describe(outline_log(source, spool)) for source in sources]
    has_several_ids = len({file.job_id for file in files} - {None}) > 1
    groups = _group(files, lambda file: file.job_id) if has_several_ids else [files]
    jobs = [job for group in groups for job in _divide(group, depth=0)]
    ids = [next((file.job_id for file in job if file.job_id), None) for job in jobs]
    counts = Counter(ids)
    return [
        JobLogs(job_id if job_id and counts[job_id] == 1 else _main_file(job), _attempts(job))
        for job, job_id in zip(jobs, ids, strict=True)
    ]


def _main_file(files: list[_File]) -> str:
    """Return the name of the first file in which a process dies, or else of the first file."""
    return next((file for file in files if file.outline.deaths), files[0]).outline.source.name


def _describe(outline: LogOutline) -> _File:
    name = outline.source.name
    folder = _ATTEMPT_FOLDER.search(name)
    *folders, last = PurePath(name[: folder.start()] if folder else name).parts or ("",)
    ids = (_JOB_ID.search(part.lower()) for part in (last, *folders[-1:]))
    named_id = next((match[match.lastgroup or 0] for match in ids if match), None)
    stem = PurePath(last).stem
    groups = (*folders, _PROCESS_IN_NAME.sub("", stem), stem)
    return _File(outline, named_id or outline.job_id, groups, int(folder[1]) if folder else None)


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
            start - end > _APART_SECONDS for (start, _), end in zip(spans[1:], ends, strict=False)
        ):
            return True
    return False


def _attempts(files: list[_File]) -> list[AttemptLog]:
    """Return a job's attempts. Each file's last part, without other evidence, is of the newest."""
    numbers = sorted({file.attempt for file in files if file.attempt is not None}, reverse=True)
    ages = {number: age for age, number in enumerate(numbers)}
    by_age: dict[int, list[Source]] = defaultdict(list)
    for file in files:
        newest_age = 0 if file.attempt is None else ages[file.attempt]
        for age, part in enumerate(reversed(file.outline.parts), newest_age):
            by_age[age].append(part)
    count = len(by_age)
    names = numbers if len(numbers) == count else range(count, 0, -1)
    return [AttemptLog(f"attempt {names[age]}", by_age[age]) for age in reversed(range(count))]
