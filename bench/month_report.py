"""The report of a month of many jobs, from generated history files.

python bench/month_report.py [--running 5000] [--short 50000] [--days 30] [--names]
"""

import argparse
import asyncio
import multiprocessing
import random
import resource
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from detectors.ledger.protocol import LedgerClock
from detectors.witness.history.files import HistoryFiles
from detectors.witness.history.job_time import UsageInterval, Use
from detectors.witness.history.recorder import HistoryRecorder
from detectors.witness.history.report import Period, site_report
from detectors.witness.status.recent_state import RecentState
from outrider.model.fleet import Fleet

DAY: Final = 86_400.0
USERS: Final = 200
#: Share of the short jobs that fail, and so lose time.
FAILING: Final = 0.05


def write_history(folder: Path, options: argparse.Namespace, now: float) -> None:
    """Write each day's intervals, and sum them as a witness does."""
    rng = random.Random(1)
    files = HistoryFiles(folder)
    summing = 0.0

    def job(number: int, begin: float, end: float, use: Use) -> UsageInterval:
        name = f"job-{number}" if options.names else f"slurm-{number}"
        whose = {"owner": f"user{number % USERS}", "run": str(number), "id": str(number)}
        return UsageInterval(job=name, begin=begin, end=end, gpus=1 + number % 8, use=use, **whose)

    for day in range(options.days):
        start = now - (options.days - day) * DAY
        rows = [
            job(number, start + hour * 3600, start + (hour + 1) * 3600, "train")
            for hour in range(24)
            for number in range(options.running)
        ]
        for index in range(options.short):
            number = options.running + day * options.short + index
            end = start + rng.uniform(0, DAY - 60)
            rows.append(job(number, end - rng.expovariate(1 / 1200), end, "unknown"))
            if rng.random() < FAILING:
                rows.append(job(number, end, end + 40, "restart"))
        files.write(rows, [], b"[]")
        began = time.process_time()
        for _ in range(2):  # the rows are of two dates
            files.sum_a_day(now, lambda _: None)
        summing += time.process_time() - began
    print(f"summing: {summing / options.days:.1f} CPU s a day")


async def measure(folder: Path, now: float, days: int) -> None:
    """Print the cost of the reports of three periods."""
    clock = LedgerClock()
    history = HistoryRecorder(RecentState(Fleet(), clock), clock, folder, days)
    first = now - days * DAY
    periods = {
        "one hour, at the beginning": (first + 3600, first + 7200),
        "7 days": (now - 7 * DAY, now),
        f"{days} days": (first, now),
    }
    for name, (since, until) in periods.items():
        began = time.process_time()
        period = Period(site="site", nodes=1, since=since, until=until, records=[])
        report = site_report(period, await history.usage(since, until), lambda _: None)
        size = len(msgspec.json.encode(report))
        memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
        print(
            f"{name}: {time.process_time() - began:.1f} CPU s, peak memory {memory:.0f} MB,"
            f" {len(report.jobs)} rows, answer of {size / 1e3:.0f} kB"
        )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--running", type=int, default=5_000, help="jobs that train all the time")
    parser.add_argument("--short", type=int, default=50_000, help="plain jobs a day")
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--names", action="store_true", help="each job has a name of its own")
    options = parser.parse_args()
    now = time.time()
    with tempfile.TemporaryDirectory() as folder:
        arguments = (Path(folder), options, now)
        writer = multiprocessing.get_context("fork").Process(target=write_history, args=arguments)
        writer.start()
        writer.join()
        asyncio.run(measure(Path(folder), now, options.days))


if __name__ == "__main__":
    main()
