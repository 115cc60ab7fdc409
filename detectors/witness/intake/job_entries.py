"""Choose the ledger's entry for the description of each job. No I/O.

A job gets the entry with its name if that is free, because deliverers up to 0.3 look there, and
else the one with its key. Readers go by the description alone. Witnesses may choose differently,
so a job whose entry was overwritten is written again.
"""

from collections.abc import Container

from outrider.job_keys import name_of


class JobEntries:
    """Which job each entry has, by this witness's reads and writes. `live`: keys of jobs."""

    def __init__(self, live: Container[str]) -> None:
        self._live = live
        self._holders: dict[str, str] = {}

    def claim(self, job: str) -> str:
        """Return the entry for a job's description."""
        name = name_of(job)
        holder = self._holders.get(name, job)
        is_free = "@" not in name and (holder == job or holder not in self._live)
        entry = name if is_free and job not in self._holders else job
        self._holders[entry] = job
        return entry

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
