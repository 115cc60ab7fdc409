"""A server for NCCL RAS's protocol version 2 on a free port, with failure modes."""

import contextlib
import socket
import threading
from typing import Literal

#: An answer about no communicator.
EMPTY = '{"communicators_count": 0, "communicators": []}'
Mood = Literal["well", "silent", "endless", "junk", "cut"]


class FakeRas:
    """Answers status requests with `answer` and counts them in `requests`.

    `mood` `silent`: no answer, the connection stays open.
    `endless`: never stops sending. `junk`, `cut`: invalid and truncated answers.
    `silent_connections`: so many of the next ones go to a stopped rank, which shares the port.
    """

    def __init__(self, answer: str = EMPTY, mood: Mood = "well", port: int = 0) -> None:
        self.answer = answer
        self.mood = mood
        self.requests = 0
        self.lines: list[str] = []
        self.silent_connections = 0
        self.may_answer = threading.Event()
        self.may_answer.set()
        self._socket = socket.create_server(("127.0.0.1", port), reuse_port=bool(port))
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                channel, _ = self._socket.accept()
            except OSError:
                return
            self.silent_connections -= 1
            arguments = (channel, self.silent_connections >= 0)
            threading.Thread(target=self._speak, args=arguments, daemon=True).start()

    def _speak(self, channel: socket.socket, is_silent: bool) -> None:
        with channel:
            try:
                with channel.makefile("rb") as lines:
                    for line in lines:
                        if not is_silent and not self._answer_line(channel, line.decode().strip()):
                            return
            except OSError:
                return

    def _answer_line(self, channel: socket.socket, line: str) -> bool:
        """Answer one line; return False to close the connection."""
        self.lines.append(line)
        match self.mood:
            case "silent":
                return True
            case "junk" | "cut":
                channel.sendall(
                    b"\x00\xff{[junk\n" if self.mood == "junk" else b'{"communicators": [{"has'
                )
                return False
        while self.mood == "endless":
            channel.sendall(b"x" * 65536)
        if line.startswith("CLIENT"):
            channel.sendall(b"SERVER PROTOCOL 2\n")
        elif line.startswith("SET"):
            channel.sendall(b"OK\n")
        else:
            self.requests += 1
            self.may_answer.wait()
            channel.sendall(self.answer.encode())
            return False
        return True

    def close(self) -> None:
        with contextlib.suppress(OSError):  # it is closed already
            self._socket.shutdown(socket.SHUT_RDWR)  # ends `accept`
        self._socket.close()
