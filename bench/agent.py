"""Measure the agent's cost and latencies: processor time, memory, network, time to the witness.

An emulated node: 8 GPUs, 8 ports with modules, 8 ranks with one step each `--step-seconds`, three
witnesses, default intervals. The default of 1 s is about the highest rate that is reported; 42
public runs of large models had steps of 5.2 to 55 s, half of them more than 14 s. If it is
installed, node_exporter runs beside it and is scraped at the same interval. The kernel log is
/dev/kmsg if this user may write to it, else the emulated one. `agent_link.py` measures `link`, with
a real interface and a real witness. `--json` prints one object; `--seconds` is how long costs are
measured (30). `--against FOLDER` runs the agent of another checkout beside this one, and prints
the ratios of their costs, then of their median latencies.

`pss_mib` falls when other processes, this one included, use the same libraries; `unshared_mib` is
what it would be without them. Instructions are counted where the processor's counters can be read,
which most virtual machines do not allow.
"""

import argparse
import contextlib
import ctypes
import json
import mmap
import os
import shutil
import signal
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from agent_link import measure as measure_link

from drills.harness.emulated_node import EmulatedNode
from drills.harness.ports import free_port
from outrider.config.security import SecuritySection, write_secret
from outrider.protocol import progress_page
from testbed.fake_witness import AgentClient, FakeWitness

RANKS = 8
#: Number of the system call `perf_event_open`, by architecture.
PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
#: PERF_TYPE_HARDWARE and PERF_COUNT_HW_INSTRUCTIONS of linux/perf_event.h.
INSTRUCTIONS = (0, 1)
SCRAPE_SECONDS = 10.0
#: What the agent imports beyond `--once`. To compile one would leave garbage in its memory.
AGENT_MODULES = "collectors.agent.__main__, collectors.agent.service, encodings.idna"


def tree(root: int) -> list[int]:
    """Return a process and all its descendants."""
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdecimal():
            with contextlib.suppress(OSError):
                parents[int(entry.name)] = int(
                    (entry / "stat").read_text().rpartition(")")[2].split()[1]
                )
    found = [root]
    # `found` grows during the loop. Pids wrap around, so their order means nothing.
    for parent in found:
        found += [pid for pid in sorted(parents) if parents[pid] == parent]
    return found


def cpu_seconds(pids: list[int]) -> float:
    """Return the processor time of all threads, in nanosecond resolution.

    The clock ticks of /proc/PID/stat are too coarse.
    """
    total = 0
    for pid in pids:
        for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
            with contextlib.suppress(OSError):
                total += int(path.read_text().split()[0])
    return total / 1e9


class Meter:
    """Processor seconds of a process and its descendants.

    A separate control group includes threads and processes that have ended. Without the right to
    create one, only running ones are counted.
    """

    def __init__(self, root: int) -> None:
        self._root = root
        self._group: Path | None = None
        for base in (Path("/sys/fs/cgroup/unified"), Path("/sys/fs/cgroup")):
            group = base / f"outrider-bench-{root}"
            with contextlib.suppress(OSError):
                if (base / "cgroup.procs").exists():
                    group.mkdir()
                    self._group = group
                    for pid in tree(root):
                        (group / "cgroup.procs").write_text(str(pid))
                    break

    def seconds(self) -> float:
        if self._group is None:
            return cpu_seconds(tree(self._root))
        return int((self._group / "cpu.stat").read_text().split()[1]) / 1e6

    def close(self) -> None:
        """Remove the control group; remaining processes return to its parent."""
        if self._group is not None:
            for pid in (self._group / "cgroup.procs").read_text().split():
                with contextlib.suppress(OSError):
                    (self._group.parent / "cgroup.procs").write_text(pid)
            self._group.rmdir()


def wake_ups(pids: list[int]) -> int:
    """Return how often the running threads have gone to sleep."""
    total = 0
    for pid in pids:
        for path in Path(f"/proc/{pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):
                total += int(path.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return total


def open_counters(pids: list[int], event: tuple[int, int] = INSTRUCTIONS) -> list[int]:
    """Count an event of all threads, later ones included. Return descriptors; none if refused."""
    if (call := PERF_EVENT_OPEN.get(os.uname().machine)) is None:
        return []
    # The first version of `perf_event_attr`: type, size, config, and the flag `inherit`.
    attributes = struct.pack("IIQ24xQ16x", event[0], 64, event[1], 2)
    syscall = ctypes.CDLL(None).syscall
    threads = [int(path.name) for pid in pids for path in Path(f"/proc/{pid}/task").glob("*")]
    opened = [syscall(call, attributes, thread, -1, -1, ctypes.c_ulong(0)) for thread in threads]
    return [descriptor for descriptor in opened if descriptor >= 0]


def close_counters(descriptors: list[int]) -> int:
    """Close counters and return their sum."""
    total = 0
    for descriptor in descriptors:
        total += int.from_bytes(os.read(descriptor, 8), sys.byteorder)
        os.close(descriptor)
    return total


def file_pages(pid: int) -> Iterator[tuple[str, str, int]]:
    """Yield device, inode and number of each resident page of a file or of shared memory."""
    with open(f"/proc/{pid}/pagemap", "rb", buffering=0) as pagemap:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            addresses, _, offset, device, inode, *_ = line.split()
            if inode == "0":
                continue
            first, end = (int(address, 16) // mmap.PAGESIZE for address in addresses.split("-"))
            entries = struct.iter_unpack(
                "Q", os.pread(pagemap.fileno(), 8 * (end - first), 8 * first)
            )
            for number, (entry,) in enumerate(entries, int(offset, 16) // mmap.PAGESIZE):
                if entry >> 63 and entry >> 61 & 1:  # present, and not a private copy
                    yield device, inode, number


def unshared_mib(pids: list[int]) -> float:
    """Return the PSS that the processes would have if no other one shared a page with them."""
    pages: set[tuple[str, str, int]] = set()
    for pid in pids:
        with contextlib.suppress(OSError):
            pages.update(file_pages(pid))
    return pss_mib(pids, "Pss_Anon:") + len(pages) * mmap.PAGESIZE / 2**20


def pss_mib(pids: list[int], part: str = "Pss:") -> float:
    total = 0
    for pid in pids:
        with contextlib.suppress(OSError):
            for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
                if line.startswith(part):
                    total += int(line.split()[1])
    return total / 1024


class Bench:
    """The agent on an emulated node, with ranks and witnesses."""

    def __init__(
        self,
        folder: Path,
        *,
        exporter: bool = False,
        environment: dict[str, str] | None = None,
    ) -> None:
        self.folder = folder
        for name in ("key", "token"):
            write_secret(folder / name)
        security = SecuritySection(
            heartbeat_key_file=str(folder / "key"), agent_token_file=str(folder / "token")
        )
        keys = security.heartbeat_keys()
        token = security.agent_tokens()[0]
        self.witnesses = [FakeWitness(keys, token) for _ in range(3)]
        self.node = EmulatedNode(folder / "node", exporter=exporter)
        self.real_kmsg = os.access("/dev/kmsg", os.W_OK)
        self.metrics_port = free_port()
        self._write_config()
        command = [
            sys.executable,
            "-P",
            "-m",
            "outrider.cli.shell",
            "agent",
            "--config",
            str(folder / "o.toml"),
            "--node",
            "n1",
        ]
        variables = {**os.environ, **self.node.environment(), **(environment or {})}
        variables.pop("PYTHONDONTWRITEBYTECODE", None)  # with compiled modules, as installed
        variables["PYTHONPYCACHEPREFIX"] = str(folder / "cache")
        subprocess.run(
            [*command, "--once", "--json"], env=variables, stdout=subprocess.DEVNULL, check=False
        )
        subprocess.run(
            [sys.executable, "-P", "-c", f"import {AGENT_MODULES}"],
            env=variables,
            check=True,
        )
        with open(folder / "log", "wb") as log:
            self.agent = subprocess.Popen(command, env=variables, stderr=log, stdout=log)
        self.socket = folder / "run/n1/agent.sock"
        self.connections: list[AgentClient] = []
        self._stop = threading.Event()

    def _write_config(self) -> None:
        settings: dict[str, Any] = dict(self.node.settings())
        if self.real_kmsg:
            settings |= {"kmsg_path": "/dev/kmsg", "kmsg_user_records": True}
        members = "".join(
            f'[[witness.members]]\nname = "w{n}"\nhttp_port = {w.http_port}\n'
            f"heartbeat_port = {w.heartbeat_port}\n"
            for n, w in enumerate(self.witnesses, 1)
        )
        self.folder.joinpath("o.toml").write_text(
            f'[[fleet.nodes]]\nnode = "n1"\naddress = "127.0.0.1"\ngpus = 8\n'
            f'[agent]\nrun_dir = "{self.folder}/run"\nudp_port = {free_port()}\n'
            f"metrics_port = {self.metrics_port}\n"
            f'[security]\nheartbeat_key_file = "{self.folder}/key"\n'
            f'agent_token_file = "{self.folder}/token"\n'
            "[collectors]\n"
            + "".join(f"{name} = {json.dumps(value)}\n" for name, value in settings.items())
            + members
        )

    def start_ranks(self, step_seconds: float = 1.0) -> None:
        writers = []
        for rank in range(RANKS):
            caller = AgentClient(self.socket, 20.0)
            hello = {
                "hello": "rank",
                "job": "j1",
                "attempt": 1,
                "slot": rank,
                "rank": rank,
                "world": RANKS,
                "pid": 1,
                "copy_bytes": 4096,
            }
            writers.append(
                progress_page.ProgressWriter(
                    progress_page.open_progress_page(caller.request(hello)["progress"])
                )
            )
            self.connections.append(caller)

        def steps() -> None:
            step = 0
            while not self._stop.wait(step_seconds):
                now = time.monotonic_ns()
                for writer in writers:
                    writer.end(step, now - int(step_seconds * 1e9), now, (2.0,) * 7)
                step += 1

        threading.Thread(target=steps, daemon=True).start()

    def scrape(self) -> int:
        return len(urllib.request.urlopen(f"http://127.0.0.1:{self.metrics_port}/metrics").read())

    def close(self) -> None:
        self._stop.set()
        self.agent.send_signal(signal.SIGTERM)
        self.agent.wait(10)
        for caller in self.connections:
            caller.close()
        for witness in self.witnesses:
            witness.close()
        self.node.close()


@contextlib.contextmanager
def node_exporter() -> Iterator[tuple[int, int] | None]:
    """Run node_exporter with its default collectors; yield (pid, port), or None if missing."""
    program = shutil.which("prometheus-node-exporter") or shutil.which("node_exporter")
    if program is None:
        yield None
        return
    port = free_port()
    process = subprocess.Popen(
        [program, f"--web.listen-address=127.0.0.1:{port}"], stderr=subprocess.DEVNULL
    )
    try:
        yield process.pid, port
    finally:
        process.terminate()
        process.wait(10)


def measure_cost(bench: Bench, seconds: float) -> dict[str, Any]:
    with node_exporter() as other:
        time.sleep(2.0)
        pids = tree(bench.agent.pid)
        meter = Meter(bench.agent.pid)
        other_meter = Meter(other[0]) if other else None
        before = meter.seconds()
        woken = wake_ups(pids)
        counters = open_counters(pids)
        began = time.monotonic()
        sent = [sum(len(beat.node) + 60 for beat in w.heartbeats) for w in bench.witnesses]
        taken = [w.received_bytes for w in bench.witnesses]
        other_before = other_meter.seconds() if other_meter else 0.0
        size = other_size = 0
        until = began + seconds
        while time.monotonic() < until:
            size = bench.scrape()
            if other:
                other_size = len(
                    urllib.request.urlopen(f"http://127.0.0.1:{other[1]}/metrics").read()
                )
            time.sleep(min(SCRAPE_SECONDS, max(0.0, until - time.monotonic())))
        took = time.monotonic() - began
        network = sum(w.received_bytes for w in bench.witnesses) - sum(taken)
        network += sum(
            sum(len(beat.node) + 60 for beat in w.heartbeats) for w in bench.witnesses
        ) - sum(sent)
        result: dict[str, Any] = {
            "processes": len(pids),
            "cpu_percent": round(100 * (meter.seconds() - before) / took, 3),
            "wake_ups_s": round((wake_ups(pids) - woken) / took, 1),
            "instructions_s": round(close_counters(counters) / took) if counters else None,
            "pss_mib": round(pss_mib(tree(bench.agent.pid)), 1),
            "unshared_mib": round(unshared_mib(tree(bench.agent.pid)), 1),
            # Without the code of libraries, whose share depends on what else runs.
            "anon_mib": round(pss_mib(tree(bench.agent.pid), "Pss_Anon:"), 1),
            "network_kb_s": round(network / took / 1000, 2),
            "page_bytes": size,
        }
        if other and other_meter:
            result["node_exporter_cpu_percent"] = round(
                100 * (other_meter.seconds() - other_before) / took, 2
            )
            other_meter.close()
            result["node_exporter_pss_mib"] = round(pss_mib([other[0]]), 1)
            result["node_exporter_page_bytes"] = other_size
        meter.close()
        return result


def latency(
    times: int,
    act: Callable[[int], None],
    find: Callable[[int], Callable[[FakeWitness], Any]],
    witness: FakeWitness,
    pause: float,
) -> dict[str, Any]:
    """Measure milliseconds from `act` until the witness has the signal, several times."""
    found = []
    for number in range(times):
        began = time.monotonic()
        act(number)
        witness.wait(find(number), 10.0)
        found.append(1000 * (time.monotonic() - began))
        time.sleep(pause)
    found.sort()
    worst = found[min(len(found) - 1, int(0.99 * len(found)))]
    return {
        "n": times,
        "p50_ms": round(statistics.median(found), 1),
        "p99_ms": round(worst, 1),
        "max_ms": round(found[-1], 1),
    }


def measure_latencies(bench: Bench, bus: str = "3b") -> dict[str, Any]:
    witness = bench.witnesses[0]
    witness.signals.clear()  # the kernel log has the lines of earlier runs

    def kernel(number: int) -> None:
        line = (
            f"NVRM: Xid (PCI:00{number:02x}:{bus}:00): 79, pid=1, name=outrider-bench, "
            "GPU has fallen off the bus."
        )
        if bench.real_kmsg:
            with open("/dev/kmsg", "w") as log:
                log.write(f"<3>{line}\n")
        else:
            bench.node.kernel(line)

    def has_xid(number: int) -> Callable[[FakeWitness], Any]:
        return lambda w: any(
            s.kind == "xid" and s.pci == f"00{number:02x}:{bus}:00" for s in w.signals
        )

    results = {"kernel_log": latency(60, kernel, has_xid, witness, 0.6)}
    results["kernel_log"]["source"] = "/dev/kmsg" if bench.real_kmsg else "emulated"
    launcher = AgentClient(bench.socket)
    launcher.request({"hello": "launcher", "pid": 1})

    def report_exit(number: int) -> None:
        launcher.send(
            {
                "exit": {
                    "job": "b",
                    "attempt": 1,
                    "slot": 0,
                    "rank": number,
                    "pid": number,
                    "code": -9,
                }
            }
        )

    def has_exit(job: str) -> Callable[[int], Callable[[FakeWitness], Any]]:
        return lambda number: (
            lambda w: any(
                s.kind == "process_exit" and s.job == job and s.rank == number for s in w.signals
            )
        )

    results["exit_by_launcher"] = latency(200, report_exit, has_exit("b"), witness, 0.01)
    launcher.close()
    ranks = start_waiting_ranks(bench, 40)
    results["exit_by_pidfd"] = latency(
        40, lambda number: ranks[number].kill(), has_exit("k"), witness, 0.05
    )
    for rank in ranks:
        rank.wait()
    return results


WAITING_RANK = (
    "import json, socket, sys, time\n"
    "s = socket.socket(socket.AF_UNIX); s.connect(sys.argv[1])\n"
    "number = int(sys.argv[2])\n"
    "hello = {'hello': 'rank', 'job': 'k', 'rank': number, 'slot': number, 'copy_bytes': 64}\n"
    "s.sendall(json.dumps(hello).encode() + b'\\n'); s.recv(999)\n"
    "print(1, flush=True); time.sleep(600)\n"
)


def start_waiting_ranks(bench: Bench, count: int) -> list[subprocess.Popen[bytes]]:
    """Start processes that connect as ranks of job `k` and wait to be killed."""
    command = [sys.executable, "-S", "-c", WAITING_RANK, str(bench.socket)]
    ranks = [
        subprocess.Popen([*command, str(number)], stdout=subprocess.PIPE) for number in range(count)
    ]
    for rank in ranks:
        assert rank.stdout is not None
        rank.stdout.readline()
    return ranks


def compare(other: Path, seconds: float, step_seconds: float) -> None:
    """Print the costs of two agents that run at the same time. They share libraries' memory."""
    with contextlib.ExitStack() as stack:
        benches = []
        for environment in ({"PYTHONPATH": str(other.resolve())}, {}):
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
            bench = Bench(Path(folder), environment=environment)
            stack.callback(bench.close)
            bench.start_ranks(step_seconds)
            benches.append(bench)
        time.sleep(15.0)
        with ThreadPoolExecutor() as pool:
            theirs, ours = pool.map(lambda bench: measure_cost(bench, seconds), benches)
            measured = list(pool.map(measure_latencies, benches, ("3b", "3c")))
        for found, metrics in zip(measured, (theirs, ours), strict=True):
            metrics |= {f"{name}_ms": timing["p50_ms"] for name, timing in found.items()}
    print(f"{'':20}{'other':>10}{'this':>10}{'ratio':>8}")
    work = ("cpu_percent", "wake_ups_s", "instructions_s")
    memory = ("pss_mib", "unshared_mib", "anon_mib", "processes")
    for name in (*work, *memory, *(name for name in ours if name.endswith("_ms"))):
        if ours[name] is None:
            print(f"{name:20}not available on this machine")
        else:
            print(f"{name:20}{theirs[name]:10}{ours[name]:10}{ours[name] / theirs[name]:8.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--step-seconds", type=float, default=1.0)
    parser.add_argument(
        "--links", type=int, default=50, help="changes of a virtual interface, in each direction"
    )
    parser.add_argument("--dcgm", action="store_true", help="with the page of a dcgm-exporter")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--against", type=Path, help="another checkout, to compare costs with")
    options = parser.parse_args()
    if options.against:
        compare(options.against, options.seconds, options.step_seconds)
        return
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        bench = Bench(Path(folder), exporter=options.dcgm)
        try:
            bench.start_ranks(options.step_seconds)
            bench.witnesses[0].first("gpu_state", 20.0, gpu=7)
            time.sleep(5.0)
            results = {
                "cost": measure_cost(bench, options.seconds),
                "latency": measure_latencies(bench),
            }
        finally:
            bench.close()
    results["latency"]["link"] = measure_link(options.links)
    if options.json:
        print(json.dumps(results))
        return
    for name, value in results["cost"].items():
        print(f"{name:32} {value}")
    for name, row in results["latency"].items():
        print(f"{name:32} {row}")


if __name__ == "__main__":
    main()
