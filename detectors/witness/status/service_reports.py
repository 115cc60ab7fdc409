"""What a witness or the deliverer reports of itself in the ledger, for the site's health."""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from detectors.ledger.protocol import Control, Ledger, LedgerError
from detectors.ledger.views import read_view
from outrider.base.errors import OutriderError
from outrider.config.site import Config, read_config

#: Kind of the ledger's entries, and the key of the deliverer's. A witness's is `witness NAME`.
SERVICE_REPORT: Final = "service_report"
DELIVERER: Final = "the deliverer"
#: How often a service looks at its file and its pagers, seconds.
CHECK_SECONDS: Final = 2.0


class ServiceReport(msgspec.Struct, frozen=True, kw_only=True):
    """The problems of one service.

    Attributes:
        changed: the sections of its file that differ from those that it has loaded.
        file_error: why it could not start with that file.
        pagers: those that do not accept its alerts -> why.
    """

    changed: tuple[str, ...] = ()
    file_error: str = ""
    pagers: dict[str, str] = {}


def read_reports(controls: Iterable[Control]) -> dict[str, ServiceReport]:
    """Return the reports of the services that have a problem."""
    return {
        control.key: read_view(ServiceReport, control.body)
        for control in controls
        if control.kind == SERVICE_REPORT
    }


class ServiceReporter:
    """Keeps one service's entry current. `sections`: those that it reads only at its start."""

    def __init__(self, name: str, config: Config, sections: Iterable[str], ledger: Ledger) -> None:
        self._name = name
        self._config = config
        self._sections = sorted(sections)
        self._ledger = ledger
        self._stamp = self._file_stamp()
        self._of_file = ServiceReport()

    async def run(
        self,
        is_active: Callable[[], bool] = lambda: True,
        failing_pagers: Callable[[], dict[str, str]] = dict,
    ) -> None:
        """Report until cancelled, while the service `is_active`: a standby has the same entry."""
        written = None
        while True:
            if (stamp := self._file_stamp()) != self._stamp:
                self._stamp = stamp
                self._of_file = await asyncio.to_thread(self._compare_file)
            report = msgspec.structs.replace(self._of_file, pagers=failing_pagers())
            if not is_active():
                written = None
            elif report != written:
                with contextlib.suppress(LedgerError):  # the service's other work logs it
                    await self._write(report)
                    written = report
            await asyncio.sleep(CHECK_SECONDS)

    async def _write(self, report: ServiceReport) -> None:
        body = msgspec.Raw(msgspec.json.encode(report))
        seconds = 0 if report == ServiceReport() else None
        await self._ledger.put_control(
            Control(kind=SERVICE_REPORT, key=self._name, body=body, seconds_left=seconds)
        )

    def _file_stamp(self) -> tuple[int, ...]:
        try:
            status = os.stat(self._config.path or "")
        except OSError:
            return ()
        return status.st_ino, status.st_size, status.st_mtime_ns

    def _compare_file(self) -> ServiceReport:
        try:
            in_file = read_config(self._config.path).sections
        except OutriderError as error:
            return ServiceReport(file_error=str(error).partition("\n")[0])
        loaded = self._config.sections
        return ServiceReport(
            changed=tuple(name for name in self._sections if in_file.get(name) != loaded.get(name))
        )
