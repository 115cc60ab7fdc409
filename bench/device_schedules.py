"""Look for a wrong or partially written copy in seeded schedules on the simulated accelerator.

    python bench/device_schedules.py [SCHEDULES [FIRST_SEED]]

A schedule orders host, device, copier, abort and kill, with the host 0 to 3 steps ahead; see
`testbed/sdk_schedules.py`. Exit status 1 if a half of the copy area is labelled whole
and does not hold its step, or if the last step before a hang cannot be saved.
"""

import multiprocessing
import resource
import sys
import tempfile
from collections import Counter
from pathlib import Path

from drills.accelerator import backend
from drills.job import preload
from testbed.sdk_schedules import play_seeds

#: Schedules in one process: the device keeps every stream that was ever made.
BATCH = 100


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 10_000
    first = int(sys.argv[2]) if len(sys.argv) > 2 else 0
    seeds = range(first, first + count)
    preload()
    backend.install()
    counts: Counter[str] = Counter()
    wrong: list[int] = []
    with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
        for found, failed in pool.imap(
            _play, (seeds[at : at + BATCH] for at in range(0, count, BATCH))
        ):
            counts += found
            wrong += failed
        pool.close()
        pool.join()
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(f"{count} schedules on the simulated accelerator, not on a GPU")
    for name in ("copies", "copies behind the host", "aborts", "kills", "hangs"):
        print(f"{name}: {counts[name]}")
    print(f"hangs without their last step: {counts['hangs without their last step']}")
    print(f"schedules with a wrong or torn state: {len(wrong)}", *wrong[:20])
    print(f"processor time: {usage.ru_utime + usage.ru_stime:.0f} s")
    return 1 if wrong or counts["hangs without their last step"] else 0


def _play(seeds: range) -> tuple[Counter[str], list[int]]:
    with tempfile.TemporaryDirectory() as folder:
        return play_seeds(seeds, Path(folder))


if __name__ == "__main__":
    sys.exit(main())
