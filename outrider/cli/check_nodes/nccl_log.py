"""Get the transport and the last error of a test from NCCL's log. No I/O.

NCCL has no call that returns its transport, and a process that hangs or is aborted returns no
error. Sources: `src/debug.cc`, `src/init.cc` and `src/transport/` in NCCL.
"""

import re
from collections.abc import Mapping
from typing import Final

#: The size of `ncclLastError`. With the next limit, a node's answer fits a line of 64 KiB.
LAST_ERROR_LENGTH_MAX: Final = 1024
MESSAGE_LENGTH_MAX: Final = 600
_LAST_ERROR: Final = "Last error:"
_CHANNEL_PATTERN: Final = re.compile(
    r"NCCL INFO Channel .* via (?:(NET/[^/\n]+)/\d+(?:\(\d+\))?(/GDRDMA)?|(P2P(?:/MNNVL)?|SHM))"
)
_NETWORK_PATTERN: Final = re.compile(r"NCCL INFO Using network (.+)")
_WARNING_PATTERN: Final = re.compile(r"NCCL WARN (.+)")


def log_settings(path: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make NCCL log its set-up, beside what the user has asked for."""
    level = "TRACE" if environment.get("NCCL_DEBUG", "").upper() == "TRACE" else "INFO"
    subsystems = environment.get("NCCL_DEBUG_SUBSYS") or "BOOTSTRAP,ENV"
    if not subsystems.startswith("^"):
        subsystems += ",INIT"
    return {"NCCL_DEBUG": level, "NCCL_DEBUG_SUBSYS": subsystems, "NCCL_DEBUG_FILE": path}


def lines_at_level(log: str, level: str) -> str:
    """Return the part of the log that a value of `NCCL_DEBUG` asks for."""
    if level.upper() in ("INFO", "TRACE"):
        return log
    return "".join(line for line in log.splitlines(keepends=True) if " NCCL INFO " not in line)


def transports(log: str) -> tuple[str, ...]:
    """Return the transports of the channels, or the chosen network if none was connected."""
    names = {"".join(groups) for groups in _CHANNEL_PATTERN.findall(log)}
    return tuple(sorted(names or {f"NET/{name}" for name in _NETWORK_PATTERN.findall(log)}))


def with_last_error(failure: str, log: str) -> str:
    """Return a failure in one line, without torch's C++ stack and with all of NCCL's last error."""
    message, last_error = (
        " ".join(text.partition("\nException raised from")[0].split())
        for text in failure.partition(_LAST_ERROR)[::2]
    )
    if not last_error and (warnings := _WARNING_PATTERN.findall(log)):
        last_error = warnings[-1]
    message = message[:MESSAGE_LENGTH_MAX]
    if not last_error:
        return message
    return f"{message.rstrip('.')}. {_LAST_ERROR} {last_error[:LAST_ERROR_LENGTH_MAX]}"
