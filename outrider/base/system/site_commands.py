"""Run a command of the site: no shell, a time-out, the end of its output kept."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

#: How much of the last line of output is kept, characters.
OUTPUT_MAX = 200
#: Values that may be filled into a command: empty, or a word without a leading dash, spaces and
#: shell metacharacters.
_SAFE_VALUE: Final = re.compile(r"(?:[\w.:@/+=,%\[\]][\w.:@/+=,%\[\]-]*)?")
#: Seconds that `scontrol` may take.
SCONTROL_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True)
class CommandResult:
    """How a command ended.

    Attributes:
        status: exit status; None if it could not start or timed out, which `output` then says.
        output: the last line that it printed.
    """

    status: int | None
    output: str

    @property
    def failure(self) -> str | None:
        """Why it failed; None if it succeeded."""
        if self.status == 0:
            return None
        return self.output if self.status is None else f"exit status {self.status}: {self.output}"


def fill(command: Sequence[str], values: Mapping[str, object]) -> list[str]:
    """Return the words of a command with `{name}` replaced; other braces are kept."""
    words = []
    for word in command:
        for name, value in values.items():
            word = word.replace("{" + name + "}", str(value))  # noqa: PLW2901
        words.append(word)
    return words


def unsafe_value(command: Sequence[str], values: Mapping[str, object]) -> str | None:
    """Return why `values` must not be filled into a command; None if they may.

    A job's name comes from its user. It must not become an option of the command, nor text that
    the shell behind an `ssh` would run.
    """
    for name, value in values.items():
        used = any("{" + name + "}" in word for word in command)
        if used and not _SAFE_VALUE.fullmatch(str(value)):
            return (
                f"command not run: the {name} {str(value)[:60]!r} could be read as an option"
                " or by a shell"
            )
    return None


def scontrol(*arguments: str) -> str:
    """Return what scontrol prints; empty if it fails."""
    try:
        done = subprocess.run(
            ["scontrol", *arguments],
            capture_output=True,
            text=True,
            timeout=SCONTROL_SECONDS,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return done.stdout if done.returncode == 0 else ""


async def run_command(
    words: Sequence[str], seconds: float, text: str = "", *, output_max: int = OUTPUT_MAX
) -> CommandResult:
    """Run a command with `text` on standard input, for at most `seconds`.

    Output goes to a file, because a pipe stays open as long as any child of the command holds it
    (a daemon, ssh's shared connection).
    """
    with tempfile.TemporaryFile() as given, tempfile.TemporaryFile() as printed:
        try:
            given.write(text.encode())
            given.seek(0)
            process = await asyncio.create_subprocess_exec(
                *words,
                stdin=given,
                stdout=printed,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,
            )
        except (OSError, ValueError) as error:  # ValueError: a zero byte in a word
            reason = getattr(error, "strerror", None) or error
            return CommandResult(None, f"cannot be run: {reason}")
        try:
            async with asyncio.timeout(seconds):
                status = await process.wait()
        except TimeoutError:
            return CommandResult(None, f"did not end within {seconds:g} s")
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # its session: children end as well
                await process.wait()
        # A character has at most 4 bytes in UTF-8.
        printed.seek(max(0, printed.seek(0, os.SEEK_END) - 4 * output_max))
        last_line = printed.read().decode("utf-8", "replace").strip().rpartition("\n")[2]
        return CommandResult(status, last_line[-output_max:])
