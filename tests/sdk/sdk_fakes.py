"""A fake agent that speaks the protocol of the agent's socket, and helpers of the SDK's tests."""

import contextlib
import json
import selectors
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from outrider.protocol import area, progress_page
from outrider.protocol.cells import Command
from outrider.snapshots import replicas


class PatientReader(progress_page.ProgressReader):
    """Waits for a thread that the kernel has interrupted in the middle of a write."""

    def side(self):
        return until(super().side)

    def trainer(self):
        return until(super().trainer)


class FakeAgent:
    """Gives memory to ranks, stores their events and writes commands, in a thread."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.socket = str(folder / "agent.sock")
        self.hellos: list[dict[str, Any]] = []
        self.events: list[dict[str, Any]] = []
        self.refusal = ""
        #: Further keys of the answer to a rank.
        self.answer: dict[str, Any] = {}
        self.room_bytes = 1 << 60
        self._files: dict[tuple[int, int, int], tuple[Path, Path, int]] = {}
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def start(self) -> FakeAgent:
        Path(self.socket).unlink(missing_ok=True)
        self._server = socket.socket(socket.AF_UNIX)
        self._server.bind(self.socket)
        self._server.listen()
        self._stop.clear()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()
        return self

    def stop(self) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join()

    def page(self, slot: int) -> progress_page.ProgressReader:
        return PatientReader(progress_page.open_progress_page(self._newest(slot)[0]))

    def area(self, slot: int) -> area.CopyArea:
        return area.CopyArea.open(self.copy_path(slot))

    def copy_path(self, slot: int) -> Path:
        return self._newest(slot)[1]

    def command(self, slot: int, command: Command, **fields: Any) -> int:
        """Write a command for a rank; return its number."""
        return progress_page.CommandWriter(
            progress_page.open_progress_page(self._newest(slot)[0])
        ).write(command, **fields)

    def events_of(self, kind: str, **data: Any) -> list[dict[str, Any]]:
        """Return the events of a kind whose data has these values."""
        return [
            event
            for event in list(self.events)
            if event["kind"] == kind
            and all(event["data"].get(key) == value for key, value in data.items())
        ]

    def _newest(self, slot: int) -> tuple[Path, Path, int]:
        return next(files for (_, of, _), files in reversed(self._files.items()) if of == slot)

    def _serve(self) -> None:
        selector = selectors.DefaultSelector()
        selector.register(self._server, selectors.EVENT_READ, None)
        buffers: dict[socket.socket, bytes] = {}
        slots: dict[socket.socket, int] = {}
        while not self._stop.is_set():
            for key, _ in selector.select(0.02):
                if key.data is None:
                    caller, _ = self._server.accept()
                    selector.register(caller, selectors.EVENT_READ, "caller")
                    buffers[caller] = b""
                    continue
                caller = key.fileobj
                try:
                    chunk = caller.recv(65536)
                    *lines, buffers[caller] = (buffers[caller] + chunk).split(b"\n")
                    for line in lines:
                        self._handle(caller, json.loads(line), slots)
                except OSError:  # the rank has ended meanwhile
                    chunk = b""
                if not chunk:
                    selector.unregister(caller)
                    caller.close()
        for caller in buffers:
            caller.close()
        selector.close()
        self._server.close()

    def _handle(
        self, caller: socket.socket, line: dict[str, Any], slots: dict[socket.socket, int]
    ) -> None:
        if "event" in line:
            self.events.append({"data": {}, **line["event"], "slot": slots[caller]})
            return
        if self.refusal:
            _send(caller, {"ok": False, "error": self.refusal})
            return
        if line["copy_bytes"] > self.room_bytes:
            _send(caller, {"ok": False, "error": "no room for two copies of 9 bytes in /dev/shm"})
            return
        slots[caller] = line["slot"]
        key = (line["attempt"], line["slot"], line["pid"])
        if key not in self._files or self._files[key][2] < line["copy_bytes"]:
            base = f"{line['slot']}.{line['attempt']}.{line['pid']}"
            progress = self.folder / f"{base}.progress"
            copy = self.folder / f"{base}.copy"
            progress_page.create(progress, attempt=line["attempt"], slot=line["slot"])
            area.create(copy, copy_bytes=line["copy_bytes"])
            self._files[key] = (progress, copy, line["copy_bytes"])
        self.hellos.append(line)
        progress, copy, _ = self._files[key]
        files = {"progress": str(progress), "copy": str(copy)}
        answer = {"ok": True, "node": "n1", **files, **self.answer}
        paths = [answer[name] for name in ("progress", "copy", "previous") if answer.get(name)]
        with contextlib.ExitStack() as stack:
            opened = [stack.enter_context(open(path, "r+b")).fileno() for path in paths]
            socket.send_fds(caller, [json.dumps(answer).encode() + b"\n"], opened)


def _send(caller: socket.socket, answer: dict[str, Any]) -> None:
    caller.send(json.dumps(answer).encode() + b"\n")


def other_ranks_hold_the_same(job_folder: Path, *slots: int) -> None:
    """Record slot 0's state, now and later, for ranks that the test does not start."""
    until(lambda: replicas.newest_record(job_folder, 0))
    for slot in slots:
        (job_folder / f"replicas/slot-{slot:05d}.json").symlink_to("slot-00000.json")


def until(condition: Callable[[], Any], seconds: float = 120.0) -> Any:
    """Wait until another thread or process fulfils a condition; return its value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.005)
    return value
