"""Kill ranks at random moments while they save, and look for a snapshot that is torn.

    python bench/torn_snapshots.py [--kills 10000] [--folder /dev/shm]

Four processes write, complete and prune snapshots without a pause, with the SDK's writer. One is
killed before a random one of its changes to files and the others a moment later, which counts as
one kill. Then every snapshot that a restore would consider is read, and the next attempt goes on in
the same folder.
Exit status 1 if one is damaged, or if a committed step is lost.
"""

import argparse
import itertools
import os
import random
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from outrider.protocol.area import CopyArea, Label
from outrider.snapshots import raise_fence, writer
from outrider.snapshots.publish import SnapshotSpec
from outrider.snapshots.restore import usable_sets
from outrider.snapshots.shard import lay_out
from outrider.snapshots.validation import why_invalid

WORLD = 4
CHANGES = (os.mkdir, os.write, os.fsync, os.link, os.rename, os.replace, os.unlink, os.rmdir)
#: More of these calls than a rank needs to write, complete and prune one snapshot.
CHANGES_MAX = 50
FACTS = {
    "job": "j",
    "attempt": 1,
    "world_size": WORLD,
    "threads": 1,
    "layout": {"shards": 1},
    "rng": {"mode": "saved"},
    "rng_kinds": [],
    "scaler": False,
    **dict.fromkeys(("data", "sampler_epoch", "scheduler_step")),
}


def die_after(changes: int) -> None:
    """Kill this process when it is about to make more than so many changes to files."""
    made = itertools.count()

    def on_call(_frame, event: str, function) -> None:
        if event == "c_call" and function in CHANGES and next(made) == changes:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(on_call)


def save_for_ever(root: Path, slot: int, fence: int, first: int, kills: dict[int, int]) -> None:
    """Save each step from `first` on. `kills`: step -> the changes that are left from there on."""
    writer._POLL_SECONDS = 0.001  # else most kills would find the ranks waiting
    area = CopyArea.private(1 << 17)
    for step in itertools.count(first):
        if step in kills:
            die_after(kills[step])
        shard = lay_out({}, FACTS | {"slot": slot, "rank": slot, "step": step}).head
        shard += os.urandom(16) * 4096
        label = Label(half=0, step=step, length=len(shard))
        area.view(label)[:] = shard
        spec = SnapshotSpec(
            root=root,
            job="j",
            fence=fence,
            world=WORLD,
            expected=frozenset(range(WORLD)),
            step=step,
        )
        now = time.monotonic()
        request = writer.WriteRequest(
            label=label,
            spec=spec,
            slot=slot,
            cause="periodic",
            deadline=now + 60,
            patience_seconds=60,
            keep=2,
        )
        writer.write(area, request, now)


def start(*arguments) -> int:
    if pid := os.fork():
        return pid
    try:
        save_for_ever(*arguments)
    except Exception:
        traceback.print_exc()
    os._exit(1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--kills", type=int, default=10_000)
    parser.add_argument("--folder", default="/dev/shm")
    options = parser.parse_args()
    chance = random.Random(0)
    newest = -1
    partial = 0
    halfway = 0
    with tempfile.TemporaryDirectory(dir=options.folder) as name:
        root = Path(name)
        for fence in range(1, options.kills + 1):
            raise_fence(root, "j", fence)
            victim = chance.randrange(WORLD)
            kills = {newest + chance.choice((1, 2)): chance.randrange(CHANGES_MAX)}
            pids = [
                start(root, slot, fence, newest + 1, kills if slot == victim else {})
                for slot in range(WORLD)
            ]
            ended = [os.waitpid(pids.pop(victim), 0)[1]]
            time.sleep(chance.uniform(0, 0.002))  # they may complete the victim's snapshot
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            ended += [os.waitpid(pid, 0)[1] for pid in pids]
            assert ended == [signal.SIGKILL] * WORLD, "a writer failed by itself"
            found = usable_sets(root, "j")
            wrong = [damaged.reason for damaged in found.damaged]
            wrong += filter(None, (why_invalid(snapshot, values=False) for snapshot in found.sets))
            step = found.sets[0].step if found.sets else -1
            if wrong or step < newest:
                partial += 1
                print(f"kill {fence}: {wrong or f'step {newest} is lost'}")
            halfway += any(root.glob(f"j/step-{step + 1:08d}/*.f{fence}.*"))
            newest = step
            if fence % 1000 == 0 or fence == options.kills:
                print(
                    f"{fence} kills, {halfway} left a half-written snapshot, "
                    f"{newest + 1} committed: {partial} torn",
                    flush=True,
                )
    return int(partial > 0 or newest < 0)


if __name__ == "__main__":
    sys.exit(main())
