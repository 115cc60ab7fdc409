"""Test the behaviour of CUDA and NCCL that snapshots rely on, with two ranks for each probe.

The probes cover copies to the host during a hung collective, pinned memory, NCCL's watchdog, graph
capture, contexts and UUIDs. Usage: `python -m drills.job.probes DEVICE FOLDER`.

In most probes rank 0 takes part in the first steps and then stays away, so that the next collective
of rank 1 hangs. Rank 1 leaves a finding (`drills.job.findings`), and is killed if it does not end.
"""

import contextlib
import itertools
import os
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Final, NamedTuple, NoReturn

import torch
import torch.distributed as dist

import outrider
from drills.accelerator import BACKEND, DEVICE_TYPE
from drills.job import devices, preload
from drills.job.findings import (
    COPY_SECONDS,
    PROBE_SECONDS,
    ProbeFinding,
    read_finding,
    write_finding,
)
from outrider.base.system.linux import die_with_parent
from outrider.protocol.area import CopyArea
from outrider.sdk.devices.pinning import Pinning
from outrider.sdk.settings import Limits, RankIdentity, RunOptions
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.shard import read_shard

#: Steps of both ranks. They also load all kernels, which may need an idle GPU.
_STEPS: Final = 3
#: Time-out of the collective that the watchdog is to end.
_TIMEOUT: Final = timedelta(seconds=5)
#: A thread that has launched nothing for this long is blocked.
_BLOCKED_SECONDS: Final = 1.0
_PINNED_BYTES: Final = 1 << 30


class Rank:
    """A small job under the SDK, on one of two devices."""

    def __init__(self, kind: str, rank: int, folder: Path, name: str) -> None:
        self._folder = folder
        self._name = name
        # torch rebuilds its thread pool after a fork. Left to autograd's threads, one for each GPU,
        # that is a race which aborts the process.
        torch.set_num_threads(1)
        self.device = devices.open_device({"DRILL_DEVICE": kind, "RANK": str(rank)})
        self.module = torch.get_device_module(self.device)
        dist.init_process_group(
            BACKEND if kind == DEVICE_TYPE else "nccl",
            init_method=f"file://{folder / name}.store",
            rank=rank,
            world_size=2,
        )
        self.group = None
        if "TORCH_NCCL_ASYNC_ERROR_HANDLING" in PROBES[name].environment:
            dist.all_reduce(together := torch.ones(1, device=self.device))
            together.item()  # so that the short time-out need not cover the start
            self.group = dist.new_group(timeout=_TIMEOUT)
        self.model = torch.nn.Linear(64, 64).to(self.device)
        if name == "channels-last":
            self.model.kernel = torch.nn.Parameter(torch.ones(256, 256, 3, 3).to(self.device))
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self.batch = torch.ones(64, device=self.device)
        self.run = outrider.attach(
            model=self.model,
            optimizer=self.optimizer,
            place=RankIdentity(job="probe"),
            plan=RunOptions(limits=Limits(stall_seconds=10 * PROBE_SECONDS)),
        )
        for number in range(_STEPS):
            self.step(transposes=number == 1 and name == "channels-last")
            if not number and name != "pin-in-hang":
                self.run.copier.copy("probe", seconds=0)  # makes and pins the area
        self.weights = self.model.weight.detach().cpu()

    def step(self, *, transposes: bool = False) -> None:
        """Queue a step with a collective before its optimizer.

        Args:
            transposes: give a tensor the format `channels_last`. After the first copy, so that none
                has left memory for its temporary in the allocator's cache.
        """
        with self.run.step():
            self.optimizer.zero_grad()
            self.model(self.batch).square().sum().backward()
            dist.all_reduce(self.model.weight.grad, group=self.group)
            self.optimizer.step()
            if transposes:
                kernel = self.model.kernel
                kernel.data = kernel.data.contiguous(memory_format=torch.channels_last)

    def note(self, holds: bool, text: str) -> None:
        """Leave a finding, in place of the one before."""
        write_finding(self._folder, self._name, ProbeFinding("holds" if holds else "fails", text))

    def copy_beside(self, work: Callable[[], object], wait: Callable[[], str] = str) -> None:
        """Do the training thread's work in a hanging step, and copy the step before meanwhile.

        Args:
            wait: returns when the copy is to begin, with words for the finding.
        """

        def copy() -> None:
            words = wait()
            self.note(False, f"{words}the copy did not return")
            began = time.monotonic()
            try:
                label = self.run.copier.copy("probe", seconds=COPY_SECONDS)
            except SnapshotError as error:
                self.note(False, f"{words}{error}")
                return
            seconds = time.monotonic() - began
            assert self.run.copier.area is not None
            weights = read_shard(self.run.copier.area.view(label)).tree["model"]["main"]["weight"]
            is_right = label.step == _STEPS - 1 and weights.equal(self.weights)
            what = "the right weights" if is_right else "WRONG weights"
            self.note(is_right, f"{words}step {label.step} with {what} after {seconds:.3f} s")

        self.note(False, "the host was blocked before the end of the hanging step")
        self.step()
        threading.Thread(target=_and_exit, args=(copy,), daemon=True).start()
        work()
        threading.Event().wait()


def _context(rank: Rank) -> None:
    if rank.device.type == DEVICE_TYPE:
        from drills.accelerator import control

        found = control.contexts()
    else:
        found = set(filter(torch._C._cuda_hasPrimaryContext, range(rank.module.device_count())))
    name = rank.module.get_device_properties(rank.device).name
    about = f"{name}, torch {torch.__version__}"
    if rank.device.type == "cuda":
        about += f", NCCL {torch.cuda.nccl.version()}"
    rank.note(found == {1}, f"rank 1 has contexts on {sorted(found)} ({about})")


def _hang(rank: Rank) -> None:
    rank.copy_beside(rank.batch[0].item)


def _pin_in_hang(rank: Rank) -> None:
    def pin() -> str:
        rank.note(False, "pinning did not return")
        if why := Pinning(rank.module, 1, CopyArea.private(1 << 20)).failure:
            rank.note(False, why)
            os._exit(0)
        return ""

    rank.copy_beside(rank.batch[0].item, pin)


def _full_queue(rank: Rank) -> None:
    launches = 0

    def fill() -> None:
        nonlocal launches
        for count in itertools.count():
            launches = count
            rank.batch.add_(0)

    def wait_until_blocked() -> str:
        before = 0
        while not launches or launches != before:
            before = launches
            time.sleep(_BLOCKED_SECONDS)
        return f"blocked after {launches} more launches; "

    rank.batch.add_(0)
    rank.copy_beside(fill, wait_until_blocked)


def _pin_time(rank: Rank) -> None:
    area = CopyArea.private(_PINNED_BYTES // 2)
    began = time.monotonic()
    why = Pinning(rank.module, 1, area).failure
    seconds = time.monotonic() - began
    large = seconds * 200e9 / _PINNED_BYTES
    rank.note(not why, why or f"1 GiB took {seconds:.2f} s, so 200 GB would take {large:.0f} s")


def _watchdog(rank: Rank, *, aborts: bool) -> None:
    """Note what becomes of a hanging step, until the watchdog ends the process."""
    steps = rank.run.copier.steps
    rank.step()
    rank.note(True, "the step was not seen to end before the process did")
    deadline = time.monotonic() + PROBE_SECONDS / 2
    if not steps.wait_for(_STEPS, PROBE_SECONDS / 2):
        rank.note(False, "the watchdog did not end the process")
        return
    ended = time.monotonic()
    is_trusted = steps.trusts(_STEPS)
    while time.monotonic() < deadline:
        rank.note(
            aborts and not is_trusted,
            f"the step ended and is {'' if is_trusted else 'not '}trusted; "
            f"the process lived {time.monotonic() - ended:.2f} s longer",
        )
        time.sleep(0.01)


def _capture(rank: Rank) -> None:
    graph = (getattr(rank.module, "CUDAGraph", None) or torch.accelerator.Graph)()
    target, source = (torch.tensor([value]).to(rank.device) for value in (1.0, 2.0))
    rank.module.synchronize()
    unseen = rank.run.copier.steps.device.record_events()
    rank.note(False, "the capture was spoiled; see probes.log")
    with rank.module.stream(rank.module.Stream()):
        graph.capture_begin()
        target.copy_(source)
        asking = threading.Thread(target=unseen.wait, args=(0.2,))
        asking.start()
        asking.join()
        graph.capture_end()
    before = target.item()
    graph.replay()
    values = (before, target.item())
    rank.note(
        values == (1, 2), "a captured copy of 2 over 1 left {:g}, its replay {:g}".format(*values)
    )


def _uuid(rank: Rank) -> None:
    uuid = rank.run.copier.steps.device.uuid()
    rank.note(uuid is not None, uuid or "torch gives no UUID")


class Probe(NamedTuple):
    """What rank 1 does after the first steps, and what both ranks find in their environment."""

    run: Callable[[Rank], None]
    environment: Mapping[str, str] = {}


def _handling(mode: int) -> dict[str, str]:
    """Choose the watchdog's mode, and shorten its wait for the flight recorder's dumps."""
    return {
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": str(mode),
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1000",
    }


PROBES: Final[Mapping[str, Probe]] = {
    "context": Probe(_context),
    "hang": Probe(_hang),
    "full-queue": Probe(_full_queue),
    "one-connection": Probe(_hang, {"CUDA_DEVICE_MAX_CONNECTIONS": "1"}),
    "channels-last": Probe(_hang),
    "pin-in-hang": Probe(_pin_in_hang),
    "pin-time": Probe(_pin_time),
    "abort": Probe(lambda rank: _watchdog(rank, aborts=True), _handling(1)),
    "no-abort": Probe(lambda rank: _watchdog(rank, aborts=False), _handling(3)),
    "capture": Probe(_capture),
    "uuid": Probe(_uuid),
}


def _and_exit(function: Callable[[], object]) -> NoReturn:
    """End the process after a call, without waiting for its device."""
    try:
        function()
    except BaseException:
        traceback.print_exc()
    os._exit(0)


def _fork(kind: str, rank: int, folder: Path, name: str) -> int:
    parent = os.getpid()
    if pid := os.fork():
        return pid

    def run() -> None:
        die_with_parent(parent)
        signal.alarm(int(PROBE_SECONDS))
        os.environ.update(PROBES[name].environment)
        try:
            made = Rank(kind, rank, folder, name)
            if not rank:
                threading.Event().wait()
            PROBES[name].run(made)
        except Exception as error:
            if rank and read_finding(folder, name).verdict != "fails":
                text = " ".join(repr(error).split())[:300]
                write_finding(folder, name, ProbeFinding("unknown", text))
            raise

    _and_exit(run)


def main(kind: str, folder: Path) -> None:
    """Run one probe after another. This process never uses a device, so that it can fork."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    preload()
    for name in PROBES:
        print(f"--- {name}", flush=True)
        absent, probing = (_fork(kind, rank, folder, name) for rank in (0, 1))
        os.waitpid(probing, 0)
        with contextlib.suppress(ProcessLookupError):
            os.kill(absent, signal.SIGKILL)
        os.waitpid(absent, 0)


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
