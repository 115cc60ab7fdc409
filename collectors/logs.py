"""Log files of ranks and trainers: errors of NCCL and PyTorch, exits, and steps without the SDK.

Follows the files that the configuration names by glob; `{job}` and `{rank}` match parts of the
path. JSON lines with a step number count as steps. Files of a container runtime are read as well.
Faults: `job.*`, and `nic.*` from failed completions and lost peers. Cost: the size of each file,
every second. Privileges: to read the files. Source: `outrider/parsers/train_log*.py`,
`outrider/parsers/training/nccl_rules.py`.
"""

import math
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from glob import escape, iglob
from itertools import islice
from pathlib import Path
from typing import ClassVar

import msgspec

from collectors.runtime.files import replace_file
from collectors.runtime.types import (
    CallTracker,
    Collector,
    CollectorContext,
    MetricSample,
    NotSupported,
    Outcome,
    RankUpdate,
    RateLimiter,
    Readings,
)
from outrider.base.system.nesting import load_json
from outrider.base.system.safe_paths import open_users_file
from outrider.catalogue.codes import messages_of
from outrider.config.collectors import CollectorsSection, LogEntry
from outrider.parsers.text.prefixes import YEAR_UNKNOWN
from outrider.parsers.text.wrappers import Unwrapper
from outrider.parsers.training.job_messages import error_signal
from outrider.parsers.training.loss_names import is_among_moving_targets
from outrider.parsers.training.multiline_errors import with_multiline_reasons
from outrider.parsers.training.scanner import Scanner, to_signal
from outrider.parsers.training.trailing_errors import TrailingErrorFinder
from outrider.protocol.wire import UNREADABLE
from outrider.signals import Signal, as_metric_value

CHECK_SECONDS = 1.0
#: Files followed; a node has tens of ranks, each with a handful.
FILES_MAX = 512
#: If more match: how often a local rank's files are searched, and how long they outlast the rank.
OWN_FILES_SECONDS = 60.0
#: Bytes of one file per reading, so that a log with a backlog does not delay the others.
BLOCK_BYTES = 256 << 10
#: Beginning of a file by which the form of its lines is recognised.
HEAD_BYTES = 4096
#: Keys of trainers in JSON lines, the most common first.
_STEP_KEYS = ("step", "global_step", "iteration", "iter", "update", "train/step", "_step")
_METRIC_KEYS = {
    "loss": ("loss", "train_loss", "train/loss", "lm_loss", "lm loss"),
    "grad_norm": ("grad_norm", "gnorm", "train/grad_norm", "grad norm"),
    "lr": ("lr", "learning_rate", "train/learning_rate"),
    "step_s": ("step_time", "step_s", "iteration_time", "elapsed_per_step"),
    "tokens": ("tokens", "num_tokens", "consumed_tokens"),
}


class FileOffset(msgspec.Struct):
    """How far a file was read. `skip`: the offset is inside a line that is too long."""

    inode: int
    offset: int
    skip: bool = False


@dataclass(frozen=True)
class LogBlock:
    """New complete lines of a file."""

    path: str
    body: bytes


class FileFollower:
    """Reads new lines of growing files; handles new, rotated and truncated files.

    A file that exists at the first start is read from its end, because its content is old; a file
    that appears later from its beginning. After a restart each continues at its saved offset.

    Args:
        patterns: glob patterns of the files.
        state_path: file that keeps the offsets across restarts.
    """

    def __init__(self, patterns: list[str], state_path: Path) -> None:
        self._patterns = patterns
        self._state_path = state_path
        self._offsets = self._read_state()
        self._first = not self._offsets
        self._saved = msgspec.json.encode(self._offsets)
        self.files = 0
        self.has_too_many = False

    def blocks(self, own: Iterable[str] = ()) -> Iterator[LogBlock]:
        """Yield the new complete lines, at most one block per file.

        Args:
            own: files to follow beside the first `FILES_MAX`; iterated only if more match. They
                are read from their end, because they may have existed for long.
        """
        matches = (path for pattern in self._patterns for path in iglob(pattern, recursive=True))
        paths = list(islice(matches, FILES_MAX))
        self.has_too_many = next(matches, None) is not None
        added = set(islice(own, FILES_MAX)).difference(paths) if self.has_too_many else set()
        paths = [*sorted(added), *paths]
        self.files = len(paths)
        for path in paths:
            block = self._read(path, from_end=self._first or path in added)
            if block is not None:
                yield block
        self._first = False
        for path in self._offsets.keys() - set(paths):
            del self._offsets[path]

    def save(self) -> None:
        """Save the offsets. To be called when the lines that were read are processed."""
        body = msgspec.json.encode(self._offsets)
        if body != self._saved:
            try:
                replace_file(self._state_path, body)
                self._saved = body
            except OSError:
                return  # the lines are read again after a restart

    def _read(self, path: str, *, from_end: bool) -> LogBlock | None:
        known = self._offsets.get(path)
        try:
            status = os.stat(path)
            if known and (known.inode, known.offset) == (status.st_ino, status.st_size):
                return None
            descriptor = open_users_file(path)
        except OSError:
            return None
        try:
            status = os.fstat(descriptor)
            if known is None or known.inode != status.st_ino:  # new, or rotated
                start = status.st_size if from_end and known is None else 0
                known = FileOffset(status.st_ino, start)
                self._offsets[path] = known
            elif status.st_size < known.offset:  # truncated
                known.offset = 0
                known.skip = False
            if status.st_size == known.offset:
                return None
            return self._complete_lines(
                path, known, os.pread(descriptor, BLOCK_BYTES, known.offset)
            )
        except OSError:
            return None
        finally:
            os.close(descriptor)

    @staticmethod
    def _complete_lines(path: str, position: FileOffset, chunk: bytes) -> LogBlock | None:
        end = chunk.rfind(b"\n") + 1
        if end == 0:
            if len(chunk) < BLOCK_BYTES:
                return None
            # A line longer than a block: its beginning is returned as a line, the rest is skipped.
            position.offset += len(chunk)
            body = b"" if position.skip else chunk + b"\n"
            position.skip = True
        else:
            position.offset += end
            body = chunk[:end]
            if position.skip:
                body = body[body.find(b"\n") + 1 :]
                position.skip = False
        return LogBlock(path, body) if body else None

    def _read_state(self) -> dict[str, FileOffset]:
        try:
            return msgspec.json.decode(self._state_path.read_bytes(), type=dict[str, FileOffset])
        except (OSError, *UNREADABLE):
            return {}


class PathPattern:
    """Extracts job and rank from the paths that a configured glob matches."""

    def __init__(self, entry: LogEntry) -> None:
        self.glob = entry.glob.replace("{job}", "*").replace("{rank}", "*")
        self._template = entry.glob
        self._job = entry.job
        pattern = re.escape(entry.glob)
        for escaped, expression in (
            (r"\*\*", ".*"),
            (r"\*", "[^/]*"),
            (r"\?", "."),
        ):
            pattern = pattern.replace(escaped, expression)
        pattern = pattern.replace(r"\{job\}", "(?P<job>[^/]+?)", 1)
        pattern = pattern.replace(r"\{rank\}", r"\D*(?P<rank>\d+)", 1)
        self._pattern = re.compile(pattern)

    def parse(self, path: str) -> tuple[str | None, int | None] | None:
        """Return (job, rank), each None if the path lacks it; None if the pattern differs."""
        match = self._pattern.fullmatch(path)
        if match is None:
            return None
        found = match.groupdict()
        rank = int(found["rank"]) if found.get("rank") else None
        return self._job or found.get("job") or None, rank

    def files_of(self, job: str, rank: int) -> list[str]:
        """Return a rank's files; none if the pattern names no rank, or a whole tree of folders."""
        if "{rank}" not in self._template or "**" in self._template:
            return []
        narrow = self._template.replace("{rank}", f"*{rank}")
        narrow = narrow.replace("{job}", "*" if self._job else escape(job))
        return [path for path in iglob(narrow) if self.parse(path) in ((job, rank), (None, rank))]


class OwnLogFiles:
    """Finds the files of this node's ranks among those of all nodes."""

    def __init__(self, patterns: list[PathPattern]) -> None:
        self._patterns = patterns
        #: (job, rank, attempt) -> when its files were searched, and those found.
        self._found: dict[tuple[str, int, int], tuple[float, list[str]]] = {}

    def paths(self, attempts: Mapping[tuple[str, int], int], now: float) -> Iterator[str]:
        """Yield the files of these ranks, by job and rank, and of those that have just ended."""
        for (job, rank), attempt in attempts.items():
            searched_t, _ = self._found.get((job, rank, attempt), (-math.inf, []))
            if now - searched_t >= OWN_FILES_SECONDS:
                found = [path for pattern in self._patterns for path in pattern.files_of(job, rank)]
                self._found[job, rank, attempt] = (now, found)
        oldest_t = now - 2 * OWN_FILES_SECONDS
        self._found = {key: entry for key, entry in self._found.items() if entry[0] > oldest_t}
        for _, found in self._found.values():
            yield from found


def parse_json_step(line: str) -> tuple[int, dict[str, float]] | None:
    """Return (step, metrics) of a trainer's JSON line; None if it has none."""
    if not line.startswith("{") or len(line) > 65536:
        return None
    try:
        record = load_json(line)
    except ValueError:
        return None
    if not isinstance(record, dict):
        return None
    step = next((value for key in _STEP_KEYS if _is_number(value := record.get(key))), None)
    metrics = {}
    for name, keys in _METRIC_KEYS.items():
        values = (as_metric_value(record.get(key)) for key in keys)
        value = next((value for value in values if value is not None), None)
        if value is not None:
            metrics[name] = value
    loss = next((key for key in _METRIC_KEYS["loss"] if key in record), "")
    if "loss" in metrics and is_among_moving_targets(loss, record):
        metrics["moving_target"] = True
    return (int(step), metrics) if step is not None and step >= 0 and metrics else None


class Logs(Collector):
    """Collector `logs`."""

    name: ClassVar[str] = "logs"
    group: ClassVar[str] = "files"
    interval_seconds: ClassVar[float] = CHECK_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        entries = (*context.section.rank_logs, *context.section.train_logs)
        self._patterns = [PathPattern(entry) for entry in entries]
        self._follower = FileFollower(
            [pattern.glob for pattern in self._patterns], Path(context.state_dir) / "logs.json"
        )
        self._own_files = OwnLogFiles(self._patterns)
        self._messages = messages_of(context.catalogue)
        self._scanner = Scanner(book=self._messages)
        #: Path -> what follows the complaints at the end of that file.
        self._trailing_errors: dict[str, TrailingErrorFinder] = {}
        #: Path -> what removes the text that a container runtime puts around the lines.
        self._unwrappers: dict[str, Unwrapper] = {}
        self._limiter = RateLimiter(burst=20, seconds_each=5.0)
        #: (job, rank) -> attempt of the ranks that use the SDK.
        self._ranks: dict[tuple[str, int], int] = {}
        self._lines = 0

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        if section.rank_logs or section.train_logs:
            return None
        return NotSupported("[collectors] rank_logs and train_logs name no files")

    def on_update(self, update: RankUpdate) -> None:
        self._ranks = {(rank.job, rank.rank): rank.attempt for rank in update.ranks}

    def on_delivered(self) -> None:
        self._follower.save()

    def read(self, now: float) -> Outcome:
        signals: list[Signal] = []
        self.track_call("log files")
        had_too_many = self._follower.has_too_many
        for block in self._follower.blocks(self._own_files.paths(self._ranks, now)):
            self._lines += block.body.count(b"\n")
            parsed = (pattern.parse(block.path) for pattern in self._patterns)
            job, rank = next((result for result in parsed if result is not None), (None, None))
            signals += self._parse(block, job, rank, now)
        if self._follower.has_too_many and not had_too_many:
            print(
                f"outrider: rank_logs and train_logs match more than {FILES_MAX} files, so some "
                "are not followed: let the patterns match only this node's files",
                file=sys.stderr,
                flush=True,
            )
        signals += self._limiter.summaries(now)
        samples = [
            MetricSample("outrider_rank_log_lines_total", float(self._lines)),
            MetricSample("outrider_rank_log_files", float(self._follower.files)),
            MetricSample("outrider_rank_log_suppressed_total", float(self._limiter.suppressed)),
        ]
        return Readings(signals=signals, samples=samples)

    def _unwrapped(self, block: LogBlock) -> bytes:
        """Return the lines that the process itself printed."""
        known = self._unwrappers.get(block.path)
        if known is None:
            if len(self._unwrappers) >= FILES_MAX * 2:
                self._unwrappers.clear()
            known = self._unwrappers[block.path] = Unwrapper(block.body[:HEAD_BYTES])
        return known.feed(block.body)

    def _trailing_errors_of(self, path: str) -> TrailingErrorFinder:
        if path not in self._trailing_errors:
            if len(self._trailing_errors) >= FILES_MAX * 2:
                del self._trailing_errors[next(iter(self._trailing_errors))]
            self._trailing_errors[path] = TrailingErrorFinder(self._messages)
        return self._trailing_errors[path]

    def _parse(
        self, block: LogBlock, job: str | None, rank: int | None, now: float
    ) -> list[Signal]:
        """Return the signals of a block. Of its steps only the last: all are read at one time."""
        body = self._unwrapped(block)
        signals = []
        step = None
        if body.startswith(b"{"):
            for line in body.split(b"\n"):
                if (found := parse_json_step(line.decode("utf-8", "replace"))) is not None:
                    step = self.signal(now, "step", found[0], job=job, rank=rank, data=found[1])
        records = self._scanner.feed(body)
        outline = self._scanner.outline()
        records = with_multiline_reasons(body, outline, records, YEAR_UNKNOWN, self._messages)
        for trailing in self._trailing_errors_of(block.path).feed(body, records, now):
            own_rank = trailing.rank if trailing.rank is not None else rank
            complaint = msgspec.structs.replace(
                trailing, node=self.context.node, job=job, rank=own_rank, source=self.name
            )
            if self._limiter.allow((trailing.kind, "last_words", job, own_rank), complaint, now):
                signals.append(self._with_attempt(complaint))
        for _, record in records:
            for convert in (error_signal, to_signal):  # a cause before the exit that it explains
                signal = convert(record, now, node=self.context.node, job=job)
                if signal is None:
                    continue
                own_rank = signal.rank if signal.rank is not None else rank
                signal = msgspec.structs.replace(signal, rank=own_rank, source=self.name)
                if signal.kind == "step":
                    step = signal
                elif self._limiter.allow((signal.kind, record.kind, job, own_rank), signal, now):
                    signals.append(self._with_attempt(signal))
        if (
            step is not None
            and (step.job, step.rank) not in self._ranks
            and not self._uses_sdk(step.job)
        ):
            signals.append(step)
        return signals

    def _uses_sdk(self, job: str | None) -> bool:
        """Return whether the SDK already reports the job's steps."""
        return any(known == job for known, _ in self._ranks)

    def _with_attempt(self, signal: Signal) -> Signal:
        key = (signal.job or "", signal.rank if signal.rank is not None else -1)
        attempt = self._ranks.get(key)
        if attempt is None:
            return signal
        return msgspec.structs.replace(signal, data={"attempt": attempt, **signal.data})


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
