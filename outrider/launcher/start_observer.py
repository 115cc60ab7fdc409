"""Read what a node's ranks report while they start, and decide when there is something to do."""

from dataclasses import dataclass, field
from typing import Final

from outrider.launcher.imports.record import ImportRecord
from outrider.launcher.rank_memory import RankMemory
from outrider.launcher.supervisor import START_SECONDS
from outrider.protocol.start_times import Mark, Moment

#: Without a step, imports are taken to be complete after `START_SECONDS` and this pause, seconds.
QUIET_SECONDS: Final = 10.0


@dataclass(slots=True)
class StartNews:
    """What is new since the last check.

    Attributes:
        imports: the ranks' records, once the next start can be prepared from them.
        sources: path -> digest of the project's files that the first rank has run.
        cache_folders: kind and path of the ranks' compile caches.
        lines: for the operator.
        marks: of all ranks, once they have finished their first step.
    """

    imports: list[ImportRecord] = field(default_factory=list)
    sources: dict[str, str] = field(default_factory=dict)
    cache_folders: set[tuple[str, str]] = field(default_factory=set)
    lines: list[str] = field(default_factory=list)
    marks: list[dict[Mark, Moment]] = field(default_factory=list)


class StartObserver:
    """Follows the ranks of one attempt until their first step.

    Args:
        ranks: their number on this node.
        start_ns: when they were started, on the monotonic clock.
    """

    def __init__(self, memory: RankMemory, ranks: int, start_ns: int) -> None:
        self._memory = memory
        self._local_ranks = range(ranks)
        self.start_ns = start_ns
        self._sizes = [0] * ranks
        self._grown_ns = start_ns
        self._has_unread = True
        self._lines: set[str] = set()

    def wait_seconds(self, now_ns: int) -> float:
        """Return the time until the next check. A script may never run an optimizer."""
        return 0.1 if now_ns - self.start_ns < START_SECONDS * 1e9 else 1.0

    def check(self, now_ns: int, *, has_ended: bool) -> StartNews:
        """Return what is new. `has_ended`: no rank runs any more."""
        sizes = [self._memory.report_size(local_rank) for local_rank in self._local_ranks]
        if sizes != self._sizes:
            self._sizes = sizes
            self._grown_ns = now_ns
            self._has_unread = True
        marks = [self._memory.marks(local_rank) for local_rank in self._local_ranks]
        have_stepped = all(Mark.FIRST_STEP in reached for reached in marks)
        is_quiet = now_ns - self._grown_ns > QUIET_SECONDS * 1e9
        is_complete = have_stepped or (is_quiet and now_ns - self.start_ns > START_SECONDS * 1e9)
        if not (have_stepped or (self._has_unread and (is_complete or has_ended))):
            return StartNews()
        self._has_unread = False
        records = [self._memory.imports(local_rank) for local_rank in self._local_ranks]
        first = records[0]
        is_usable = is_complete or any(Mark.FIRST_STEP in reached for reached in marks)
        changed = {record.changed for record in records if record.changed}
        lines = sorted(
            {f"{name} has changed: the ranks import again" for name in changed} - self._lines
        )
        self._lines.update(lines)
        return StartNews(
            imports=records if is_usable else [],
            sources=first.sources,
            cache_folders={entry for record in records for entry in record.cache_folders.items()},
            lines=lines,
            marks=marks if have_stepped else [],
        )
