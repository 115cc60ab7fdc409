"""Keep an engine's memory (`engine_memory`) in files for a restarted witness.

The files are on the witness's own disk: they are there when the ledger is not, and cost it nothing.
"""

import asyncio
import time
from pathlib import Path
from typing import Protocol

import msgspec
import structlog

from detectors.core.cluster.engine_memory import EngineMemory
from outrider.base.system.atomic_files import replace_file
from outrider.base.system.clock import Clock
from outrider.protocol.wire import UNREADABLE

log = structlog.get_logger()

#: How often changes are written, seconds.
SAVE_SECONDS = 5.0
#: After a longer pause, seconds, the site may have changed: the witness keeps only what lasts.
KEPT_SECONDS = 3600.0
_LASTING = ("pauses", "inventory", "nvlink_domains", "nvlink_faults")


class Remembers(Protocol):
    """What is needed of an engine."""

    def memory(self) -> EngineMemory: ...

    def recall(self, memory: EngineMemory, now: float) -> None: ...


class EngineMemoryFiles:
    """The memory of one engine: a file for nodes, which rarely change, and one for jobs.

    Args:
        folder: of this witness alone.
    """

    def __init__(self, folder: Path, engine: Remembers, clock: Clock) -> None:
        self._paths = {name: folder / f"{name}.msgpack" for name in EngineMemory.__struct_fields__}
        self._engine = engine
        self._clock = clock
        self._written: dict[str, bytes] = {}

    def recall(self) -> None:
        """Give the engine the state of its predecessor. Its jobs must be known already."""
        found = {}
        for name, path in self._paths.items():
            try:
                if name in _LASTING or time.time() - path.stat().st_mtime <= KEPT_SECONDS:
                    found[name] = msgspec.msgpack.decode(path.read_bytes())
            except FileNotFoundError:
                continue
            except (OSError, *UNREADABLE) as error:
                log.warning("memory_unreadable", path=str(path), error=str(error))
        try:
            memory = msgspec.convert(found, EngineMemory)
        except msgspec.ValidationError as error:
            log.warning(
                "memory_unreadable", path=str(self._paths["nodes"].parent), error=str(error)
            )
            return
        self._engine.recall(memory, self._clock.monotonic())
        if memory.nodes:
            log.info("continues", nodes=len(memory.nodes), jobs=len(memory.jobs))

    async def run(self) -> None:
        """Write changes until cancelled."""
        while True:
            await asyncio.sleep(SAVE_SECONDS)
            await self.save()

    async def save(self) -> None:
        """Write what has changed; a full disk is logged, and tried again."""
        memory = self._engine.memory()
        for name, path in self._paths.items():
            body = msgspec.msgpack.encode(getattr(memory, name))
            if body == self._written.get(name):
                continue
            try:
                await asyncio.to_thread(_replace, path, body)
                self._written[name] = body
            except OSError as error:
                log.warning("memory_unwritable", path=str(path), error=error.strerror)


def _replace(path: Path, body: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(path, body, private=True)
