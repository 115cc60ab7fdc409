"""Start ranks of the drill's job, or of a script, from a process that has loaded torch.

Run as a program it is their parent process: it reads requests from standard input, and answers on
standard output.
"""

import itertools
import json
import os
import runpy
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from support.launchers import SECONDS, plain_environment, until
from support.time_limits import NEVER_SECONDS, patient

from drills.harness.ports import free_port
from outrider.base.system.linux import die_with_parent

WORLD = 4
STEPS = 24
BATCH = 2
AWAITS_ORDERS = {"outrider.sdk.settings:Limits.hold_seconds": NEVER_SECONDS}


def state_of(pid: int | str) -> str:
    """Return the letter of a process's state; Z: it has ended."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0]


class Stage:
    """Client of the parent process."""

    def __init__(self) -> None:
        self._parent = subprocess.Popen(
            [sys.executable, "-m", "job.job_stage"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[1],
            env=plain_environment() | patient(AWAITS_ORDERS),
            bufsize=1,
        )
        self._pids: list[int] = []

    def start(
        self, folder: Path, *, attempt: int = 1, fence: int = 0, agent: str = "", **env: Any
    ) -> list[int]:
        """Fork all ranks of an attempt; return their process ids, by rank.

        Records, snapshots and the file `log` go into `folder`.

        Args:
            env: variables of the ranks. With `HOLD="RANK STEP,.. PLACE"` that rank waits in these
                steps until `release`. `SCRIPT` is run instead of the drill's job.
        """
        common = {
            "WORLD_SIZE": WORLD,
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": free_port(),
            "DRILL_STEPS": STEPS,
            "DRILL_BATCH": BATCH,
            "DRILL_LAYERS": 1,
            "DRILL_PG_TIMEOUT": NEVER_SECONDS,
            "DRILL_SEED": 5,
            "DRILL_OUT": folder / "records",
            "DRILL_SAVE_EVERY": 0,
            "OUTRIDER_JOB": "j",
            "OUTRIDER_ATTEMPT": attempt,
            "OUTRIDER_FENCE": fence,
            "OUTRIDER_SNAPSHOTS": folder / "snapshots",
            "OUTRIDER_AGENT": agent,
            "FOLDER": folder,
        } | env
        ranks = [
            common | {"RANK": rank, "DRILL_ADDRESS": f"127.0.0.{rank + 2}"}
            for rank in range(common["WORLD_SIZE"])
        ]
        pids: list[int] = self._request(
            {"start": [{key: str(value) for key, value in rank.items()} for rank in ranks]}
        )
        self._pids += pids
        return pids

    def start_and_hold(self, folder, rank, step, place="data", **options):
        """Start an attempt, and return its process ids once a rank is held in a step."""
        pids = self.start(folder, HOLD=f"{rank} {step} {place}", **options)
        until((folder / f"held-{step}").exists)
        return pids

    @staticmethod
    def release(folder, step):
        (folder / f"released-{step}").touch()

    def wait(self, pids: list[int]) -> list[int]:
        """Wait for processes to end; return their exit codes."""
        until(lambda: all(state_of(pid) == "Z" for pid in pids))
        codes: list[int] = self._request({"wait": pids})
        self._pids = [pid for pid in self._pids if pid not in pids]
        return codes

    def kill_all(self) -> None:
        """Kill the processes that nobody has waited for."""
        self._request({"end": self._pids})
        self.wait(self._pids)

    def close(self) -> None:
        self.kill_all()
        self._parent.communicate(timeout=SECONDS)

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
        die_with_parent(os.getppid())
        os.setpgid(0, 0)
        os.chdir(env["FOLDER"])
        log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 1)
        os.dup2(log, 2)
        os.environ.update(env)
        if env.get("HOLD", "").startswith(f"{env['RANK']} "):
            _hold(*env["HOLD"].split()[1:])
        if "SCRIPT" in env:
            runpy.run_path(env["SCRIPT"], run_name="__main__")
            code = 0
        else:
            from drills.job import train

            code = train.main(os.environ)
    except BaseException:
        sys.excepthook(*sys.exc_info())  # as the interpreter does: the SDK has a hook there
    finally:
        sys.stderr.flush()
        os._exit(code)


def _hold(steps: str, place: str) -> None:
    """Wait in steps of a first attempt: before the data, the forward pass or the optimizer."""
    from drills.job import control, parallel

    owner, name = {
        "data": (control.ScriptControl, "before_data"),
        "forward": (control.ScriptControl, "during_step"),
        "optimizer": (parallel, "clip"),
    }[place]
    original = getattr(owner, name)
    calls = itertools.count()

    def held(*arguments):
        if (step := str(next(calls))) in steps.split(","):
            Path(f"held-{step}").touch()
            while not Path(f"released-{step}").exists():
                time.sleep(0.02)
        return original(*arguments)

    setattr(owner, name, held)


if __name__ == "__main__":
    _serve()
