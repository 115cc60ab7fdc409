"""Measure what a snapshot of a large job costs, and how fast a large state is written and sent.

    python bench/large_snapshots.py [--ranks 10000] [--tensors 2892] [--megabytes 1000] [--folder D]

The job is sharded: each rank has a state of its own. Its entries are those of one real shard with
that many tensors, and no shard is written for them. The writer and the partner path run in turns
with a plain write to the same folder and a plain socket on loopback; each figure is the median of
five. The last line is JSON.
"""

import argparse
import json
import mmap
import os
import socket
import statistics
import sys
import tempfile
import threading
import time
from pathlib import Path

import msgspec
import torch

from collectors.agent.base.slots import ConnectedRank
from collectors.agent.copies.partner import PartnerSettings
from collectors.agent.copies.partner_copies import CopyReceiver
from collectors.agent.copies.partner_sender import CopySender
from outrider.protocol import area
from outrider.snapshots import writer
from outrider.snapshots.commit_watch import CommitWatch
from outrider.snapshots.copy_wire import receive_into
from outrider.snapshots.layout import entry_name, shard_name, step_name
from outrider.snapshots.manifest import to_json
from outrider.snapshots.publish import SnapshotSpec, try_complete
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.shard import copy_pairs, lay_out

ROUNDS = 5
STEP = 100


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, default=10_000)
    parser.add_argument("--tensors", type=int, default=2892)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--folder", help="for snapshots; default: the temporary folder")
    given = parser.parse_args()
    torch.set_num_threads(1)
    with (
        tempfile.TemporaryDirectory(dir=given.folder) as disk,
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
    ):
        metrics = commit_costs(Path(disk), Path(memory), given.ranks, given.tensors)
        slots = Path(memory, "slots")
        slots.mkdir()
        copy = make_copy(slots / "j.0.1.copy", 1, given.tensors, given.megabytes * 10**6)
        metrics |= write_speeds(Path(disk), *copy) | send_speeds(Path(memory), *copy)
    metrics["load"] = os.getloadavg()[0]
    for name, value in metrics.items():
        print(f"{name:32} {value:.3f}")
    print(json.dumps(metrics))


def make_copy(path, world, tensors, size_bytes):
    """Return an area with a copy of parameters and Adam's state, and its label."""
    names = [f"model.layers.{at // 9}.part{at % 9}.weight" for at in range(tensors // 4)]
    values = torch.rand(max(1, size_bytes // (12 * len(names))))
    state = {"exp_avg": values, "exp_avg_sq": values, "step": torch.tensor(1.0)}
    tree = {
        "model": {"main": dict.fromkeys(names, values)},
        "optimizer": {"main": {"state": dict.fromkeys(range(len(names)), state)}},
    }
    facts = json.loads(
        '{"job": "j", "attempt": 1, "slot": 0, "rank": 0, "threads": 1, "layout": {"shards": 1},'
        '"rng": {"mode": "recorded"}, "rng_kinds": ["cuda", "python", "torch"], "data": null,'
        '"sampler_epoch": 0, "scheduler_step": 100, "scaler": false, "run": {"number": 1}}'
    )
    layout = lay_out(tree, facts | {"world_size": world, "step": STEP, "losses": [2.7182818] * 16})
    area.create(path, copy_bytes=layout.total_bytes)
    copies = area.CopyArea.open(path)
    for target, source in copy_pairs(layout, copies.memory, copies.start(0)):
        target.copy_(source)
    length = layout.total_bytes
    return copies, area.Label(half=0, state="whole", step=STEP, length=length, cause=area.EACH_STEP)


def request_for(spec, label):
    return writer.WriteRequest(
        label=label,
        spec=spec,
        slot=0,
        cause="emergency",
        deadline=time.monotonic() + 600,
        patience_seconds=0,
        keep=3,
    )


def commit_costs(root, memory, ranks, tensors):
    copies, label = make_copy(memory / "small", ranks, tensors, 0)
    spec = SnapshotSpec(root=root, job="j", fence=7, world=ranks, expected=frozenset(range(ranks)))
    entry = writer._entry(copies.view(label), request_for(spec, label))
    folder = spec.folder / step_name(STEP)
    folder.mkdir(parents=True)

    def write_entries(slots):
        for slot in slots:
            own = {"slot": slot, "rank": slot, "file": shard_name(slot, 7), "held": {"64": slot}}
            (folder / own["file"]).touch()
            (folder / entry_name(slot, 7)).write_bytes(to_json(entry | own))

    opened = []
    sys.addaudithook(lambda event, _: event in ("open", "os.listdir") and opened.append(event))

    def cost(work):
        opened.clear()
        began = time.process_time()
        assert work()
        return time.process_time() - began, len(opened)

    write_entries(range(ranks - 8))
    first, other = (CommitWatch(spec, STEP, "emergency") for _ in range(2))
    first.poll(0.0, timed_out=True)
    poll = cost(lambda: other.poll(0.0, timed_out=True))
    write_entries(range(ranks - 8, ranks))
    commit = cost(lambda: try_complete(spec, timed_out=True))  # reads every entry
    restore = cost(lambda: usable_sets(root, "j", slot=ranks - 1).sets)
    return {
        "manifest_megabytes": (folder / "MANIFEST.json").stat().st_size / 1e6,
        "commit_cpu_seconds": commit[0],
        "files_opened_in_a_poll": poll[1],
        "restore_listing_cpu_seconds": restore[0],
    }


def side_by_side(name, length, ours, plain):
    """Return the speeds of two functions that each move `length` bytes, and their ratio."""
    seconds = {ours: [], plain: []}
    for number in range(ROUNDS + 2):  # the first two allocate the receiver's memory
        for work, times in seconds.items():
            began = time.perf_counter()
            work(number)
            times.append(time.perf_counter() - began)
    own, other = (length / 1e9 / statistics.median(times[2:]) for times in seconds.values())
    return {f"{name}_gb_per_s": own, f"{name}_plain_gb_per_s": other, f"{name}_ratio": own / other}


def write_speeds(root, copies, label):
    def ours(number):
        spec = SnapshotSpec(root=root, job=f"w{number}", fence=0, world=1, expected=frozenset({0}))
        request = request_for(spec, label)
        manifest = writer.write(copies, request, time.monotonic(), check=writer.check_finite)
        (manifest.parent / shard_name(0, 0)).unlink()

    def plain(_):
        with (root / "plain").open("wb") as file:
            file.write(copies.view(label))
            os.fsync(file.fileno())
        (root / "plain").unlink()

    return side_by_side("shard", label.length, ours, plain)


def send_speeds(memory, copies, label):
    def settings(name):
        (memory / name).mkdir()
        return PartnerSettings(
            address="127.0.0.1",
            port=0,
            keys=(b"k" * 32,),
            slots=str(memory / "slots"),
            folder=str(memory / name),
            bytes_per_second=0,
        )

    receiver = CopyReceiver(settings("receiver"))
    threading.Thread(target=receiver.run, daemon=True).start()
    partner = f"127.0.0.1:{receiver.port}#n2"
    rank = ConnectedRank(job="j", slot=0, rank=0, copy_bytes=label.length, partner=partner)
    (memory / "slots/j.0.1.json").write_bytes(msgspec.json.encode(rank))
    sender = CopySender(settings("sender"))
    target = memoryview(mmap.mmap(-1, label.length))

    def ours(number):
        copies.set_label(
            area.Label(half=0, state="whole", step=number, length=label.length, cause=label.cause)
        )
        assert sender.send_new() == 1

    def plain(_):
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname()) as out,
            server.accept()[0] as into,
        ):
            thread = threading.Thread(target=receive_into, args=(into, target))
            thread.start()
            out.sendall(copies.view(label))
            thread.join()

    return side_by_side("partner", label.length, ours, plain)


if __name__ == "__main__":
    main()
