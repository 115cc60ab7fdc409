"""Enable the diagnostics that the agent reads in a hang: PyTorch's flight recorder, NCCL RAS.

The variables go into the environment of the supervisor, because that is what /proc shows of a
rank, and the agent reads them there. A variable that the user has set is left alone.
Sources: `DumpPipe` in ProcessGroupNCCL.hpp; `rasClientInitSocket` in NCCL's ras/client_support.cc.
"""

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Mapping
from pathlib import Path

from outrider.base.rank_environment import DUMP_FILES, DUMP_PIPE, RAS_ADDRESS


class HangSources:
    """The pipes' folder and the port of RAS, for as long as a launcher runs.

    Args:
        dump_folder: where ranks write their flight records.
        environment: what the ranks get from the user.

    Attributes:
        variables: to add to that environment.
    """

    def __init__(self, dump_folder: Path, environment: Mapping[str, str]) -> None:
        self.variables: dict[str, str] = {}
        self._pipes: Path | None = None
        self._port: socket.socket | None = None
        if environment.keys().isdisjoint(DUMP_FILES):
            self.variables[DUMP_FILES[0]] = str(dump_folder.absolute() / "flight-rank_")
        if DUMP_PIPE not in environment:
            with contextlib.suppress(OSError):
                self._make_pipe_folder()
        if RAS_ADDRESS not in environment:
            with contextlib.suppress(OSError):
                self._reserve_port()

    def prepare_start(self) -> dict[str, str]:
        """Return what a rank that starts now must have in addition.

        PyTorch ends a rank that cannot create its pipe, and a cleaner may have removed the folder.
        """
        if self._pipes is None or self._pipes.is_dir():
            return {}
        try:
            self._pipes.mkdir(mode=0o700)
        except OSError:
            return {DUMP_PIPE: ""}
        return {}

    def close(self) -> None:
        """Remove the pipes and release the port."""
        if self._pipes is not None:
            shutil.rmtree(self._pipes, ignore_errors=True)
        if self._port is not None:
            self._port.close()

    def _make_pipe_folder(self) -> None:
        self._pipes = Path(tempfile.mkdtemp(prefix="outrider-pipes-"))
        os.mkfifo(self._pipes / "test")  # not every file system has pipes
        self.variables[DUMP_PIPE] = str(self._pipes / "rank_")

    def _reserve_port(self) -> None:
        """Hold a port that only this job's ranks listen on; all jobs share the default one."""
        self._port = socket.socket()
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        self._port.bind(("127.0.0.1", 0))
        self.variables[RAS_ADDRESS] = f"127.0.0.1:{self._port.getsockname()[1]}"
