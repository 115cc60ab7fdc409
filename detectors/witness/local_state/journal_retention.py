"""Delete the old files of a journal, except for what led to incidents that the ledger still has.

Of the minutes around a confirmed incident an excerpt stays: all events of the site, all signals of
the incident's nodes, and one node's report of each step of each job.
"""

import asyncio
import gzip
import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Final

import msgspec
import structlog

from detectors.ledger.incident_record import IncidentRecord, read_records
from detectors.ledger.protocol import Ledger, LedgerError
from detectors.witness.local_state.journal_files import (
    FILE_SECONDS,
    JournalFile,
    closed_files,
    header_line,
)
from detectors.witness.local_state.journal_lines import beats_line, read_lines
from detectors.witness.status.recent_state import READINGS
from outrider.base.errors import InputError
from outrider.base.system.atomic_files import replacing
from outrider.config.witness import WitnessSection
from outrider.protocol.step_summaries import STEPS

log = structlog.get_logger()

CHECK_SECONDS: Final = 30.0
#: What an excerpt covers before an incident was opened, and after it was confirmed, seconds.
BEFORE_SECONDS: Final = 900.0
AFTER_SECONDS: Final = 300.0
#: Incidents read at first; more only if these do not reach back far enough.
INCIDENTS_AT_FIRST: Final = 200
#: Kinds that an excerpt has only of the nodes of its incidents.
_PER_NODE_KINDS: Final = READINGS | {"heartbeat"}


@dataclass(frozen=True, slots=True)
class _Incident:
    """What an excerpt needs of an incident. Times are seconds since 1970."""

    name: str
    nodes: frozenset[str]
    since: float
    until: float

    @staticmethod
    def of(record: IncidentRecord) -> _Incident:
        opened = datetime.fromisoformat(record.opened).timestamp()
        margin_seconds = max(0.0, record.times["confirmed"] - min(record.times.values()))
        named = [record.subject.node, *(piece.subject.node for piece in record.evidence)]
        nodes = frozenset(filter(None, [*named, *(record.details.members or ())]))
        return _Incident(
            record.incident, nodes, opened - BEFORE_SECONDS, opened + margin_seconds + AFTER_SECONDS
        )


class JournalRetention:
    """Keeps the journal in one witness's folder within its time and size."""

    def __init__(self, folder: Path, section: WitnessSection, ledger: Ledger) -> None:
        self._folder = folder
        self._ledger = ledger
        self._seconds = section.journal_hours * 3600
        self._bytes_max = 2 * section.journal_bytes_max
        #: End of the excerpt that was last compared with the ledger.
        self._checked = -math.inf
        self._problem = ""

    def warnings(self) -> list[str]:
        """Return what the last check had to give up, or why it failed."""
        return [f"journal: {self._problem}"] if self._problem else []

    async def run(self) -> None:
        """Check the files now and then, until cancelled. Without a journal they are left alone."""
        while self._bytes_max:
            await asyncio.sleep(CHECK_SECONDS)
            try:
                await self.check(self._ledger.clock.wall())
            except LedgerError as error:
                log.warning("ledger_unreachable", error=str(error))
            except OSError as error:
                self._problem = f"{self._folder}: {error.strerror}"

    async def check(self, wall: float) -> None:
        """Delete what is too old or too much at `wall`, seconds since 1970."""
        files = await asyncio.to_thread(closed_files, self._folder)
        excerpts = [file for file in files if file.is_excerpt]
        size = sum(file.size_bytes for file in files)
        for file in (file for file in files if not file.is_excerpt):
            is_old = wall - file.ended > self._seconds
            if not is_old and size <= self._bytes_max:
                break
            try:
                await self._keep_excerpt(file)
            except (LedgerError, OSError, InputError) as error:
                if size <= self._bytes_max and not isinstance(error, InputError):
                    raise  # there is room to try again
                log.warning("journal_excerpt_lost", file=file.path.name, error=str(error))
            await asyncio.to_thread(file.path.unlink, missing_ok=True)
            size -= file.size_bytes
            hours = (wall - file.ended) / 3600
            is_short = hours < min(24.0, self._seconds / 3600)
            self._problem = (
                f"it holds {hours:.1f} hours: raise [witness] journal_bytes_max" * is_short
            )
        await self._check_excerpts(excerpts)

    async def _keep_excerpt(self, file: JournalFile) -> None:
        _, header = await asyncio.to_thread(file.header)
        began = header.began or file.ended - max(FILE_SECONDS, self._seconds)
        incidents = [
            incident
            for incident in await self._incidents_since(began - AFTER_SECONDS)
            if incident.since <= file.ended and began <= incident.until
        ]
        if incidents:
            await asyncio.to_thread(_write_excerpt, file, incidents)

    async def _incidents_since(self, wall: float) -> list[_Incident]:
        """Return the confirmed incidents, at least those that have changed since a time."""
        limit = INCIDENTS_AT_FIRST
        while True:
            stored = await self._ledger.incidents(limit)
            records = list(read_records(stored).values())
            # An acknowledgement moves an old incident to the front, so a few old ones prove little.
            times = (datetime.fromisoformat(record.wall).timestamp() for record in records)
            if len(stored) < limit or 2 * sum(t < wall for t in times) > limit:
                return [_Incident.of(record) for record in records if "confirmed" in record.times]
            limit *= 4

    async def _check_excerpts(self, excerpts: list[JournalFile]) -> None:
        """Delete the oldest beyond half of the size, and the next one if its incidents are gone."""
        size = sum(excerpt.size_bytes for excerpt in excerpts)
        while size > self._bytes_max / 2:
            oldest = excerpts.pop(0)
            size -= oldest.size_bytes
            await asyncio.to_thread(oldest.path.unlink, missing_ok=True)
            self._problem = (
                "excerpts of old incidents were deleted: raise [witness] journal_bytes_max"
            )
        if not excerpts:
            return
        file = next((excerpt for excerpt in excerpts if excerpt.ended > self._checked), excerpts[0])
        self._checked = file.ended
        try:
            _, header = await asyncio.to_thread(file.header)
        except InputError:
            return
        for name in header.incidents:
            if await self._ledger.incident(name) is not None:
                return
            await asyncio.sleep(0)  # a replica of etcd answers without a pause
        await asyncio.to_thread(file.path.unlink, missing_ok=True)


def _write_excerpt(file: JournalFile, incidents: list[_Incident]) -> None:
    fleet, header = file.header()
    header = msgspec.structs.replace(
        header, incidents=tuple(incident.name for incident in incidents)
    )
    nodes = frozenset[str]().union(*(incident.nodes for incident in incidents))
    path = file.path.with_name(f"excerpt.{round(file.ended * 1000)}.jsonl.gz")
    # Only for the owner: signals have texts of users' programs.
    with replacing(path, private=True) as raw, gzip.open(raw, "wb", 6) as excerpt:
        excerpt.write(header_line(fleet, header))
        excerpt.writelines(_lines_about(nodes, file))


def _lines_about(nodes: frozenset[str], file: JournalFile) -> Iterator[bytes]:
    steps: set[tuple[object, object]] = set()
    for head, line in read_lines(file.lines()):
        if head.kind == "beats":
            if not nodes.isdisjoint(head.nodes):
                own = [
                    pair for pair in zip(head.nodes, head.seqs, strict=False) if pair[0] in nodes
                ]
                yield beats_line(head.t, [node for node, _ in own], [seq for _, seq in own])
        elif head.kind in ("step", STEPS):
            is_bad = b'"NaN"' in line or b'Infinity"' in line
            if head.node in nodes or is_bad or (head.job, head.value) not in steps:
                steps.add((head.job, head.value))
                yield line
        elif head.kind not in _PER_NODE_KINDS or head.node in nodes:
            yield line
