"""Reads `[fleet]` again when the configuration file of a running service changes."""

from pathlib import Path
from typing import Final

import structlog

from outrider.base.errors import InputError, OutriderError
from outrider.config.fleet import FleetSection
from outrider.config.loader import load_struct, read_toml

#: How often a service calls `FleetFile.read_if_changed`, seconds.
POLL_SECONDS: Final = 0.5
log = structlog.get_logger()


class FleetFile:
    """The section `[fleet]` of one file. The other sections are not read again.

    Attributes:
        error: why the file cannot be used as it is now; empty: it can.
    """

    def __init__(self, path: Path) -> None:
        self.error = ""
        self._path = path
        #: Versions of the file: at the last call, and at the last reading.
        self._seen: tuple[int, ...] | None = None
        self._read: tuple[int, ...] | None = None
        self._had_section = False

    def read_if_changed(self) -> FleetSection | None:
        """Return the section of a file that is new; None if it is not, or cannot be used.

        The file must be the same at two calls in a row: an editor may be writing it. Its first
        version counts as new, because it may have changed since the service read it. This blocks.
        """
        before, self._seen = self._seen, self._version()
        if self._seen != before or self._seen == self._read:
            return None
        try:
            section = self._section()
        except OutriderError as error:
            reason = str(error).partition("\n")[0]
            if reason != self.error:
                log.warning("fleet_unreadable", error=reason)
            self.error = reason
            if isinstance(error.__context__, OSError):  # it may pass without a new version
                return None
            section = None
        else:
            self.error = ""
        self._read = self._seen
        return section if self._version() == self._read else None

    def _version(self) -> tuple[int, ...]:
        try:
            found = self._path.stat()
        except OSError:
            return ()
        return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns

    def _section(self) -> FleetSection | None:
        table, text = read_toml(self._path)
        if "fleet" not in table:
            if self._had_section:
                raise InputError("is missing", file=str(self._path), key="fleet")
            return None
        self._had_section = True
        return load_struct(table["fleet"], FleetSection, str(self._path), text, ("fleet",))
