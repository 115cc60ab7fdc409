"""Start ranks of the drill's job.

Run as a program it is their parent process: it reads requests from standard input, and answers on
standard output.
"""

import json
import os
import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any

from drills.harness.ports import free_port

WORLD = 4
STEPS = 30
BATCH = 2


class Stage:
    """Client of the parent process."""

    def __init__(self) -> None:
        repository = Path(__file__).parent.parent.parent
        self._parent = subprocess.Popen(
            [sys.executable, __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=repository,
            bufsize=1,
        )
        self._pids: list[int] = []

    def start(
        self, folder: Path, *, attempt: int = 1, fence: int = 0, agent: str = "", **env: Any
    ) -> list[int]:
        """Fork all ranks of an attempt; return their process ids, by rank.

        Records and snapshots go into `folder`.
        """
        common = {
            "WORLD_SIZE": WORLD,
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": free_port(),
            "DRILL_STEPS": STEPS,
            "DRILL_BATCH": BATCH,
            "DRILL_PACE": 0.15,  # so that a fault finds the job running
            "DRILL_SEED": 5,
            "DRILL_OUT": folder / "records",
            "DRILL_SAVE_EVERY": 0,
            "OUTRIDER_JOB": "j",
            "OUTRIDER_ATTEMPT": attempt,
            "OUTRIDER_FENCE": fence,
            "OUTRIDER_SNAPSHOTS": folder / "snapshots",
            "OUTRIDER_AGENT": agent,
            "LOG": folder / "log",
        } | env
        ranks = [
            common | {"RANK": rank, "DRILL_ADDRESS": f"127.0.0.{rank + 2}"} for rank in range(WORLD)
        ]
        pids: list[int] = self._request(
            {"start": [{key: str(value) for key, value in rank.items()} for rank in ranks]}
        )
        self._pids += pids
        return pids

    def wait(self, pids: list[int]) -> list[int]:
        """Wait for processes to end; return their exit codes."""
        codes: list[int] = self._request({"wait": pids})
        self._pids = [pid for pid in self._pids if pid not in pids]
        return codes

    def close(self) -> None:
        """Kill the remaining processes."""
        self._request({"end": self._pids})
        self._parent.communicate(timeout=20)

    def _request(self, request: dict[str, Any]) -> Any:
        assert self._parent.stdin is not None and self._parent.stdout is not None
        self._parent.stdin.write(json.dumps(request) + "\n")
        return json.loads(self._parent.stdout.readline())

    @staticmethod
    def records(folder: Path) -> dict[tuple[int, int | str], Any]:
        """Return (rank, step) -> loss, norm and samples, of the newest attempt.

        (rank, "digest") -> digest of the state at the end.
        """
        found: dict[tuple[int, int | str], Any] = {}
        for path in sorted(
            (folder / "records").iterdir(), key=lambda path: path.name.partition("attempt-")[2]
        ):
            rank = int(path.name.split(".")[0].removeprefix("rank-"))
            for line in path.read_text().splitlines():
                entry = json.loads(line)
                if "loss" in entry:
                    found[rank, entry["step"]] = (
                        entry["loss"],
                        entry["grad_norm"],
                        entry["samples"],
                    )
                elif entry["event"] == "end":
                    found[rank, "digest"] = entry["digest"]
        return found

    @staticmethod
    def steps(folder: Path, attempt: int) -> list[set[int]]:
        """Return the steps that each rank finished in one attempt."""
        texts = [
            (folder / f"records/rank-{rank}.attempt-{attempt}.jsonl").read_text()
            for rank in range(WORLD)
        ]
        entries = [[json.loads(line) for line in text.splitlines()] for text in texts]
        return [{entry["step"] for entry in of_rank if "loss" in entry} for of_rank in entries]


def _serve() -> None:
    from drills.job import preload

    preload()
    for line in sys.stdin:
        request = json.loads(line)
        if "start" in request:
            answer = [_fork(env) for env in request["start"]]
        elif "wait" in request:
            answer = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in request["wait"]]
        else:
            for pid in request["end"]:
                os.kill(pid, 9)
            answer = []
        print(json.dumps(answer), flush=True)


def _fork(env: dict[str, str]) -> int:
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        os.nice(5)
        log = os.open(env["LOG"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.environ.update(env)
        from drills.job import train

        code = train.main(os.environ)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stderr.flush()
        os._exit(code)


if __name__ == "__main__":
    sys.path.insert(0, os.getcwd())
    _serve()
