"""Track the ledger's entry for the description of each job. No I/O.

A job's entry is its key. A witness up to 0.5.0 uses the job's name if that is free, which may be
the key of a job without an id. So readers go by the description alone, and a job whose entry was
overwritten is written again.
"""

from collections.abc import Container

from outrider.model.job_keys import name_of


class JobEntries:
    """Which job each entry has, by this witness's reads and writes. `live`: keys of jobs."""

    def __init__(self, live: Container[str]) -> None:
        self._live = live
        self._holders: dict[str, str] = {}

    def claim(self, job: str) -> list[str]:
        """Return the entries for a job's description."""
        self._holders[job] = job
        return [job]

    def ending(self, job: str) -> list[str]:
        """Return the entries for a job's end. The next job may overwrite its name's at once."""
        return list(dict.fromkeys([*self._entries_of(job), job]))

    def note(self, entry: str, job: str | None) -> str | None:
        """Note what an entry has; None: an end. Return a job that is left without any entry."""
        before = self._holders.pop(entry, None)
        if job is not None:
            self._holders[entry] = job
        return before if before in self._live and not self._entries_of(str(before)) else None

    def _entries_of(self, job: str) -> list[str]:
        return [entry for entry in (name_of(job), job) if self._holders.get(entry) == job]
