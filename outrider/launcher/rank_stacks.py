"""Ask the ranks of a node that makes no steps where they are, as an agent does."""

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Mapping
from pathlib import Path
from secrets import token_hex
from typing import Final

import msgspec

from outrider.base.redaction import redact, secret_values
from outrider.base.system.safe_paths import peer_of
from outrider.launcher.rank_process import STACK_SIGNAL
from outrider.parsers.dumps.stack_locations import stacks_data
from outrider.protocol.local_socket.rank import StackRequest, encode
from outrider.signals import StacksPayload

#: Time for the ranks' threads to answer, and then for the signal to those that have not, seconds.
ANSWER_SECONDS: Final = 1.5
SIGNAL_SECONDS: Final = 0.5
LINES_MAX: Final = 110
_USES: Final = {"T": "stopped", "t": "traced"}
_STATUS: Final = re.compile(rb"^State:\s+(\w)|^voluntary_ctxt_switches:\s+(\d+)", re.MULTILINE)


class RankStacks:
    """The launcher's end of `outrider.sdk.watch.stack_reporter`.

    Attributes:
        name: of its socket, in the abstract namespace.
    """

    def __init__(self) -> None:
        self.name = f"outrider-stacks-{token_hex(8)}"
        self._server: asyncio.Server | None = None
        #: By process: its connection, and what it has sent since the last request.
        self._ranks: dict[int, tuple[asyncio.StreamWriter, list[str]]] = {}
        #: By process that the last sample found stopped: how often it had left its CPU.
        self._switches: dict[int, bytes] = {}

    async def open(self) -> None:
        """Listen for ranks."""
        self._server = await asyncio.start_unix_server(self._serve, f"\0{self.name}")

    def close(self) -> None:
        """Stop listening, and disconnect."""
        if self._server is not None:
            self._server.close()
            self._server.close_clients()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        pid, uid = peer_of(writer.get_extra_info("socket"))
        with contextlib.closing(writer), contextlib.suppress(OSError, ValueError):
            if uid == os.getuid():
                lines: list[str] = []
                self._ranks[pid] = writer, lines
                while line := await reader.readline():
                    lines += [line.decode(errors="replace")][: LINES_MAX - len(lines)]
        self._ranks.pop(pid, None)

    async def sample(self, pids: Mapping[int, int]) -> StacksPayload:
        """Return the answers of these ranks. `pids`: rank -> process."""
        asked = {rank: self._ranks[pid] for rank, pid in pids.items() if pid in self._ranks}
        for writer, lines in asked.values():
            lines.clear()
            writer.write(encode(StackRequest()))
        await asyncio.sleep(ANSWER_SECONDS)
        uses: dict[str, list[int]] = {}
        before, self._switches = self._switches, {}
        for rank, pid in pids.items():
            with contextlib.suppress(OSError):
                state, switches = _read_status(pid)
                if state == "T":
                    self._switches[pid] = switches
                    if before.get(pid, switches) != switches:
                        continue  # it has run in between, as under `cpulimit`
                if state in _USES:
                    uses.setdefault(_USES[state], []).append(rank)
                elif rank in asked and not asked[rank][1]:
                    os.kill(pid, signal.Signals(STACK_SIGNAL))
        await asyncio.sleep(SIGNAL_SECONDS)
        secrets = secret_values(os.environ)
        stacks = {rank: asked[rank][1] if rank in asked else [] for rank in pids}
        stacks = {rank: [redact(line, secrets) for line in stacks[rank]] for rank in stacks}
        return msgspec.convert(stacks_data(stacks) | {"uses": uses}, StacksPayload)


def _read_status(pid: int) -> tuple[str, bytes]:
    """Return a process's state, and a count that changes each time it is stopped or sleeps."""
    found = _STATUS.findall(Path(f"/proc/{pid}/status").read_bytes())
    return found[0][0].decode(), found[-1][1]
