"""Structured log lines on standard error: JSON for programs, readable text on a terminal."""

import logging
import sys
import time

import structlog
from structlog.typing import EventDict, WrappedLogger

#: Every part of a service logs that several times a second while the ledger is away.
OUTAGE_EVENT = "ledger_unreachable"
OUTAGE_SECONDS = 10.0


class OutageFilter:
    """Lets one line about the ledger's outage pass every `OUTAGE_SECONDS`, with a count."""

    def __init__(self) -> None:
        self._quiet_until = 0.0
        self._left_out = 0

    def __call__(self, _logger: WrappedLogger, _level: str, line: EventDict) -> EventDict:
        if line["event"] != OUTAGE_EVENT:
            return line
        if (now := time.monotonic()) < self._quiet_until:
            self._left_out += 1
            raise structlog.DropEvent
        line["left_out"] = self._left_out
        self._left_out = 0
        self._quiet_until = now + OUTAGE_SECONDS
        return line


def set_up_logs(level: int = logging.INFO) -> None:
    """Configure logging, once, at the start of a process that serves."""
    on_terminal = sys.stderr.isatty()
    structlog.configure(
        processors=[
            OutageFilter(),
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.format_exc_info,
            structlog.dev.ConsoleRenderer()
            if on_terminal
            else structlog.processors.JSONRenderer(default=str),
        ],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        # One write for each line, because services share the stream. Under PYTHONUNBUFFERED, the
        # default logger writes a line's end by itself, and another line could come before it.
        logger_factory=structlog.WriteLoggerFactory(sys.stderr),
        cache_logger_on_first_use=True,
    )
