"""Four nodes on loopback with real agents, and training jobs of every kind with one rank on each.

The witness is a fake that gives the order for a snapshot: the drill covers detection.
"""

import itertools
import multiprocessing
import random
import re
import shlex
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from support.jobs.rank import run_rank

from drills.harness.ports import free_port
from drills.harness.processes import ChildProcesses, child_pids, send_signal
from drills.harness.settings import node_settings
from outrider.config.security import SecuritySection, write_secret
from outrider.protocol.area import CopyArea
from outrider.snapshots import raise_fence, replicas
from outrider.snapshots.restore import usable_sets
from testbed.fake_witness import FakeWitness

WORLD = 4
SECONDS = 180.0
EXAMPLES = Path(__file__).parents[3] / "docs/examples"
_FP16 = """'{"fp16": {"enabled": true, "initial_scale_power": 19, "loss_scale_window": 3}}'"""
_BF16 = """'{"bf16": {"enabled": true}, "data_types": {"grad_accum_dtype": "fp32"}}'"""
_OFFLOAD = """'{"zero_force_ds_cpu_optimizer": false, "zero_optimization":
    {"stage": 2, "reduce_bucket_size": 100000, "offload_optimizer": {"device": "cpu"}}}'"""
_TITAN = "torchtitan --module support.jobs.torchtitan_on_cpu --config tiny"
#: Name -> script and arguments.
KINDS = {
    **{kind: f"plain {kind}" for kind in ("ddp", "fsdp1", "fsdp2", "hsdp", "tp", "fsdp2-tp", "pp")},
    "pp-fsdp2": "plain pp-fsdp2",
    "fsdp2-small": "plain fsdp2-small",
    "compiled": "plain compiled",
    "fused": "plain fsdp2 fused",
    "torchao-8bit": "plain fsdp2-small torchao",
    "bitsandbytes-8bit": "plain ddp bitsandbytes",
    "zero0-fp16": f"deepspeed --stage 0 --config {_FP16}",
    "zero1": "deepspeed --stage 1 --config {}",
    "zero1-bf16": f"deepspeed --stage 1 --config {_BF16}",
    "zero2": "deepspeed --stage 2",
    "zero2-fp16": f"deepspeed --stage 2 --config {_FP16}",
    "zero3": "deepspeed --stage 3",
    "megatron-tp": "megatron --tensor 2 --dtype float32",
    "megatron-tp-pp": "megatron --tensor 2 --pipeline 2",
    "megatron-tp-distributed": "megatron --tensor 2 --distributed-optimizer --overlap",
    "megatron-pp-distributed": "megatron --pipeline 2 --distributed-optimizer --dtype float16",
    "torchtitan": _TITAN,
    "torchtitan-hsdp": f"{_TITAN} --replicas 2",
    "zero2-offload": f"deepspeed --config {_OFFLOAD}",
    "zero1-pipeline": "deepspeed_pipeline",
    "accelerate-zero2": "deepspeed_accelerate",
    "lightning-zero2": "lit 2",
    "lightning-zero3": "lit 3",
    "transformers-zero2": "trainer 2",
    "transformers-zero3": "trainer 3",
    "accelerate": "accelerate",
}
#: What the scripts of these kinds import themselves.
_IMPORTED_BY = {"accelerate": "accelerate", "torchao-8bit": "torchao.optim"}
FAULTS = {
    "agent": "an agent is killed and started again, three times",
    "rank": "a rank is killed",
    "node": "a rank and its agent are killed, and the node's memory is removed",
    "replica": "the same with two nodes: the first or the last two",
    "sigterm": "all ranks get SIGTERM, some steps apart; no order comes, and all memory is lost",
    "apart": "with `always_copy`, a rank is killed when the survivors are a step apart",
    "job": "all ranks are killed at once, so no snapshot is written",
    "job+node": "the same, and one node loses its agent and its memory",
    "late": "the same, and the other agents are frozen until the restarted ranks wait for them",
    "restarted": "the same, but the other agents are down until then",
    "moved": "all ranks are killed when one has copied its step, and each moves to another node",
    "corrupt": "all ranks are killed after an order not to trust their last state",
    "site": "all memory and the shared folder are lost; the archive is left",
}


class Outcome(NamedTuple):
    """What became of a job.

    Attributes:
        problem: how it differs from the undisturbed one; empty: in no bit.
        lost: steps that a rank had finished, and that ran again.
        sources: from where each rank restored its state.
    """

    problem: str
    folder: Path
    lost: int = 0
    sources: tuple[str, ...] = ()


def until(condition, seconds=SECONDS):
    deadline = time.monotonic() + seconds
    while not (found := condition()) and time.monotonic() < deadline:
        time.sleep(0.05)
    return found


def _setup_of(kind):
    name = f"{KINDS[kind].split()[0].partition('_')[0]}_on_cpu"
    return f"support.jobs.{name}" if Path(__file__).with_name(f"{name}.py").exists() else ""


class Job:
    """The attempts of one job."""

    def __init__(self, cluster, kind, options):
        self.cluster = cluster
        self.kind = kind
        self.options = options
        self.name = f"{kind}-{next(cluster.numbers)}"
        self.folder = cluster.folder / self.name
        self.folder.mkdir()
        self.root = self.folder / "snapshots"
        self.variables = {}
        self.attempt = 0
        self.ranks = []
        self.nodes = list(range(WORLD))

    def start(self, pace, steps=None):
        self.attempt += 1
        raise_fence(self.root, self.name, 10 * self.attempt)
        name, *arguments = shlex.split(KINDS[self.kind])
        script = Path(__file__).with_name(f"{name}_train.py")
        command = [str(script if script.exists() else EXAMPLES / script.name), *arguments]
        command += ["--steps", str(steps or self.cluster.steps)]
        common = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": free_port(),
            "GLOO_SOCKET_IFNAME": "lo",
            "OMP_NUM_THREADS": 1,
            "WORLD_SIZE": WORLD,
            "LOCAL_RANK": 0,
            "OUTRIDER_JOB": self.name,
            "OUTRIDER_ATTEMPT": self.attempt,
            "OUTRIDER_FENCE": 10 * self.attempt,
            "OUTRIDER_SNAPSHOTS": self.root,
            **self.variables,
        }
        self.ranks = []
        for rank in range(WORLD):
            own = common | {"RANK": rank, "OUTRIDER_AGENT": self.cluster.socket(self.nodes[rank])}
            variables = {key: str(value) for key, value in own.items()}
            given = (command, _setup_of(self.kind), variables, self.options, pace, self.log(rank))
            self.ranks.append(self.cluster.processes.Process(target=run_rank, args=given))
            self.ranks[-1].start()

    def log(self, rank):
        return self.folder / f"{self.attempt}-{rank}.log"

    def lines(self, rank):
        path = self.log(rank).with_suffix(".steps")
        return path.read_text().splitlines() if path.exists() else []

    def alarm(self):
        """Return the first line in which the SDK says that something is wrong; empty: none."""
        logs = "".join(self.log(rank).read_text() for rank in range(WORLD))
        found = re.search(r"outrider: (.*(?:does not continue|error in|not saved).*)", logs)
        return found[1] if found else ""

    def until(self, condition, what):
        """Wait for a condition. Raises AssertionError if a rank fails, or time is up."""
        until(lambda: condition() or any(process.exitcode for process in self.ranks))
        failed = [rank for rank, process in enumerate(self.ranks) if process.exitcode]
        assert not failed, f"a rank failed: {self.log(failed[0]).read_text()[-1500:]}"
        assert condition(), f"waited in vain for {what}"

    def until_step(self, step):
        self.until(lambda: all(len(self.lines(rank)) > step for rank in range(WORLD)), "a step")

    def finish(self):
        self.until(lambda: all(process.exitcode == 0 for process in self.ranks), "the end")
        return [self.lines(rank) for rank in range(WORLD)]

    def kill(self):
        for process in self.ranks:
            process.kill()
        for child in self.ranks:
            child.join()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()


class Cluster:
    """The nodes. Ranks are forked from one process that has loaded the frameworks of `kinds`.

    Args:
        pace: seconds between two steps before a fault, in which a GPU would compute.
    """

    def __init__(self, folder, kinds, *, steps=14, pace=0.3):
        self.folder = folder
        self.steps = steps
        self.pace = pace
        self.numbers = itertools.count(1)
        self.processes = multiprocessing.get_context("forkserver")
        frameworks = sorted(filter(None, map(_setup_of, kinds)))
        frameworks += [module for kind, module in _IMPORTED_BY.items() if kind in kinds]
        if any(KINDS[kind].startswith("plain") for kind in kinds):
            frameworks.append("support.jobs.plain_train")
        modules = ["support.jobs.preloading", *frameworks, "support.jobs.preloaded"]
        self.processes.set_forkserver_preload(modules)
        self.memory = Path(tempfile.mkdtemp(prefix="outrider-jobs-", dir="/dev/shm"))
        secret = folder / "secret"
        write_secret(secret)
        security = SecuritySection(heartbeat_key_file=str(secret), agent_token_file=str(secret))
        self.witness = FakeWitness(security.heartbeat_keys(), security.agent_tokens()[0])
        nodes = "".join(
            node_settings(f"n{at}", address=f"127.0.0.{at + 2}", rack=f"r{at % 2}")
            for at in range(WORLD)
        )
        (folder / "outrider.toml").write_text(
            f'{nodes}[agent]\nrun_dir = "{self.memory}"\ncollect = false\nmetrics_port = 0\n'
            f"udp_port = {free_port()}\ncopies_port = {free_port()}\n"
            f'[security]\nheartbeat_key_file = "{secret}"\nagent_token_file = "{secret}"\n'
            f'[[witness.members]]\nname = "w1"\nhttp_port = {self.witness.http_port}\n'
            f"heartbeat_port = {self.witness.heartbeat_port}\n"
        )
        self.agents = ChildProcesses(folder)
        self._undisturbed = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.agents.close(signal.SIGKILL)
        self.witness.close()
        shutil.rmtree(self.memory, ignore_errors=True)

    def socket(self, node):
        return self.memory / f"n{node}/agent.sock"

    def start_agents(self):
        """Start those that do not run."""
        for node in range(WORLD):
            if f"agent-{node}" in self.agents.names:
                continue
            self.socket(node).unlink(missing_ok=True)
            agent = [sys.executable, "-m", "collectors.agent", f"{self.folder}/outrider.toml"]
            self.agents.start(f"agent-{node}", *agent, f"n{node}")
        assert until(lambda: all(self.socket(node).exists() for node in range(WORLD))), "no agent"

    def kill_agent(self, node, *, with_memory=False):
        self.agents.end(f"agent-{node}", number=signal.SIGKILL)
        if with_memory:
            shutil.rmtree(self.memory / f"n{node}", ignore_errors=True)

    def order(self, job, order, **fields):
        number = next(self.numbers)
        self.witness.order(
            number=number, id=f"o{number}", order=order, job=job.name, attempt=1, **fields
        )

    def undisturbed(self, kind, options, **variables):
        """Return each rank's lines in a run without a fault; `options` None: without the SDK."""
        key = (kind, options is None, *variables)
        if key not in self._undisturbed:
            with Job(self, kind, options and options | {"save_every_steps": None}) as job:
                job.variables = variables
                job.start(0)
                self._undisturbed[key] = job.finish()
        return self._undisturbed[key]

    def trial(self, kind, fault, seed, *, settled=False, loaded_by=(), send_every=0):
        """Run a job with one of `FAULTS` at a random moment.

        Args:
            settled: between two steps instead, when all copies have arrived; then the outcome does
                not depend on the speed of the machine.
            loaded_by: numbers of ranks that load an export of the snapshot that was restored.
            send_every: only these steps go to the partner; there are no periodic snapshots then.
        """
        chance = random.Random(f"{kind} {fault} {seed}")
        # Seeds for each step give other random numbers than a run without the SDK draws. So
        # healthy jobs run in turn without these seeds, and without dropout.
        with Job(self, kind, {"reseed": fault != "agent" or seed % 2 == 1}) as job:
            try:
                self.start_agents()
                if send_every:
                    job.variables["SEND_EVERY"] = send_every
                    job.options |= {"save_every_steps": None, "save_every_seconds": 0}
                if fault == "agent":
                    return self._restart_agents(job, chance)
                outcome = self._kill_and_resume(job, fault, chance, settled, bool(loaded_by))
                for world in loaded_by:
                    self._load_export(job, world)
                return outcome
            except AssertionError as error:
                return Outcome(str(error), job.folder)

    def _load_export(self, job, world):
        job.ranks = [
            self.processes.Process(target=_load_export, args=(job.folder, rank, world))
            for rank in range(world)
        ]
        for process in job.ranks:
            process.start()
        job.finish()

    def _restart_agents(self, job, chance):
        if job.options["reseed"]:
            job.variables["NO_DROPOUT"] = 1
        expected = self.undisturbed(job.kind, None, **job.variables)
        moments = [first + chance.randrange(2) for first in (0, 4, 8)]
        # The ranks wait for the new agent, so that they connect to it in the middle of a step.
        holds = [job.folder / f"hold-{step + 1}" for step in (*moments, self.steps - 2)]
        for hold in holds:
            hold.touch()
        job.variables["RECONNECT_SECONDS"] = 0.1
        job.start(0)
        for step, hold in zip(moments, holds, strict=False):
            job.until_step(step)
            self.kill_agent(chance.randrange(WORLD))
            self.start_agents()
            hold.unlink()
            job.until(self._all_connected, "a rank to connect again")
        holds[-1].unlink()
        found = job.finish()
        alarm = job.alarm() if job.kind != "fsdp1" else ""  # that is watched, not saved
        return Outcome(_difference(found, expected, 0) or alarm, job.folder)

    def _all_connected(self):
        sockets = Path("/proc/net/unix").read_text()  # the listening one, and each accepted one
        return all(sockets.count(str(self.socket(node))) > 1 for node in range(WORLD))

    def _kill_and_resume(self, job, fault, chance, settled, record_held):
        expected = self.undisturbed(job.kind, job.options)
        step = 6 if settled else chance.randrange(6, self.steps - 4)
        victim = chance.randrange(WORLD)
        if fault == "site":
            job.variables["OUTRIDER_ARCHIVE"] = f"file://{job.folder}/archive"
        if fault == "sigterm":
            job.variables["GRACE_SECONDS"] = 0
        if fault == "apart":
            job.options |= {"always_copy": True}
            job.variables["STUCK"] = f"{step + 1} {victim} {victim ^ 1}"  # a stage of `pp`
        hold = job.folder / f"hold-{step if settled else self.steps - 2}"
        hold.touch()
        if settled:
            self._run_until_settled(job, step)
        else:
            job.start(self.pace)
            job.until_step(step - 1)
            began = time.monotonic()
            job.until_step(step)
            time.sleep(chance.uniform(0, time.monotonic() - began))
        if fault == "apart":
            hold.unlink()
            job.until(lambda: len(job.lines(victim ^ 2)) > step + 1, "the ranks that go on")
            job.until(lambda: len(job.lines(victim ^ 3)) > step + 1, "the ranks that go on")
            del job.variables["STUCK"]
        self._inject(job, fault, victim)
        finished = max(len(job.lines(rank)) for rank in range(WORLD))
        hold.unlink(missing_ok=True)
        self.start_agents()
        if record_held:
            job.variables["RECORD_HELD"] = 1
        job.options |= {"save_every_steps": None, "save_every_seconds": 0}
        if fault in ("late", "restarted"):
            self._start_before_agents(job, set(range(WORLD)) - {victim}, is_frozen=fault == "late")
        else:
            job.start(0)
        found = job.finish()
        first = int(found[0][0].split()[1])
        logs = [job.log(rank).read_text() for rank in range(WORLD)]
        sources = [re.findall(r"restored step \d+ from (\w+)", log) or ["nothing"] for log in logs]
        problem = _difference(found, expected, first) or job.alarm()
        return Outcome(
            problem, job.folder, max(0, finished - first), tuple(source[0] for source in sources)
        )

    def _start_before_agents(self, job, nodes, *, is_frozen):
        pids = [self.agents.pid(f"agent-{node}") for node in nodes]
        pids += [child for pid in pids for child in child_pids(pid)]
        send_signal(pids, signal.SIGSTOP if is_frozen else signal.SIGKILL)
        if is_frozen:
            job.variables["FROZEN_AGENTS"] = 1
        job.start(0)
        logs = [job.log(rank) for rank in range(WORLD)]
        job.until(
            lambda: any(log.exists() and "the job waits for" in log.read_text() for log in logs),
            "the ranks to wait",
        )
        send_signal(pids, signal.SIGCONT)
        for node in () if is_frozen else nodes:
            self.kill_agent(node)
        self.start_agents()

    def _run_until_settled(self, job, step):
        folder = job.root / job.name
        job.variables["ANY_SPEED"] = 1
        (job.folder / "hold-1").touch()
        job.start(self.pace)
        job.until(lambda: replicas.read_holders(folder).step >= 1, "the comparison")
        holders = replicas.read_holders(folder)

        def all_know_it():
            slots = self.memory.glob(f"*/slots/{job.name}@*.json")
            return sum(holders.copies_key in path.read_text() for path in slots) == WORLD

        def all_copied():
            own = self.memory.glob(f"*/slots/{job.name}@*.copy")
            return sum(step in CopyArea.open(path).steps() for path in own) == WORLD

        def all_arrived():
            kept = self.memory.glob(f"*/partner/{job.name}.*.copy")
            arrived = sum(sent in CopyArea.open(path).steps() for path in kept)
            return arrived == len(holders.copied) * (2 if send_every else 1)

        job.until(lambda: not holders.homes or all_know_it(), "the key")
        send_every = job.variables.get("SEND_EVERY")
        sent = step - step % (send_every or 1)
        (job.folder / f"hold-{sent}").touch()
        (job.folder / "hold-1").unlink()
        job.until_step(sent)
        job.until(all_arrived, "the copies")
        if sent < step:
            (job.folder / f"hold-{sent}").unlink()
            job.until_step(step)
            job.until(all_copied, "the copies on the nodes")
        if not send_every:
            job.until(lambda: usable_sets(job.root, job.name).sets, "the periodic snapshot")
        same_rack = [
            pair for pair in holders.partners.items() if set(pair) in ({"n0", "n2"}, {"n1", "n3"})
        ]
        assert not same_rack, "partners in one rack"

    def _inject(self, job, fault, victim):
        if fault == "site":
            job.until(lambda: any(job.folder.glob("archive/*/*/MANIFEST.json")), "the archive")
        if fault == "moved":
            self.order(job, "copy", ranks=(victim,))
            (copy,) = self.memory.glob(f"n{victim}/slots/{job.name}@*.copy")
            last = len(job.lines(victim)) - 1
            job.until(lambda: max(CopyArea.open(copy).steps()) >= last, "the copy")
            job.nodes = [*job.nodes[1:], job.nodes[0]]
        if fault == "corrupt":
            self.order(job, "drop")
            job.until(lambda: not any(self.memory.glob(f"*/partner/{job.name}.*")), "the order")
        if fault == "sigterm":
            for process in job.ranks:
                process.terminate()
                time.sleep(self.pace)
            assert until(lambda: all(process.exitcode for process in job.ranks)), (
                "a rank does not end"
            )
        victims = {victim, victim ^ 1} if fault == "replica" else {victim}
        some_survive = fault in ("rank", "node", "replica", "apart")
        if some_survive:
            for rank in victims:
                job.ranks[rank].kill()
        else:
            job.kill()
        if fault in ("node", "replica", "job+node", "late", "restarted", "site", "sigterm"):
            for node in range(WORLD) if fault in ("site", "sigterm") else victims:
                self.kill_agent(node, with_memory=True)
        if fault == "site":
            shutil.rmtree(job.root)
        if fault in ("rank", "apart"):
            self.witness.first("process_exit", SECONDS, job=job.name, rank=victim)
        if some_survive:
            others = tuple(rank for rank in range(WORLD) if rank not in victims)
            self.order(job, "publish", ranks=others, fence=15, deadline_s=SECONDS)
            until(
                lambda: any(
                    snapshot.fence == 15 for snapshot in usable_sets(job.root, job.name).sets
                )
            )
            job.kill()


def _load_export(*arguments):
    from support.jobs.exported import load_and_compare  # with torch, which the ranks have loaded

    load_and_compare(*arguments)


def _difference(found, expected, first):
    """Return the first line from step `first` on that is not the expected one."""
    for rank in range(WORLD):
        for line, wanted in itertools.zip_longest(found[rank], expected[rank][first:]):
            if line != wanted:
                return f"rank {rank}: {line!r} instead of {wanted!r}"
    return ""
