"""Compare the GPU time of a witness's history with the records that a campaign's ranks wrote.

    python bench/report_accuracy.py [FOLDER]

FOLDER is the `--out` of a campaign that has ended. Without it, a campaign of 25 faults is run.
The status is 1 if a witness is off by more than 2 %, in all or in the time lost to restarts.
"""

import contextlib
import subprocess
import sys
import tempfile
from collections import Counter
from itertools import pairwise
from pathlib import Path
from statistics import median

import msgspec

from detectors.witness.history.files import HistoryFiles
from detectors.witness.history.job_time import JobTime
from drills.harness.training.records import StepRecord

RANKS = 4
GOAL = 0.02


def recorded_seconds(folder: Path) -> tuple[float, float]:
    """Return the GPU-seconds from the first step to the last, and those that restarts took."""
    first: dict[int, tuple[float, str]] = {}
    for path in folder.rglob("rank-*.attempt-*.jsonl"):
        for line in path.read_bytes().splitlines():
            with contextlib.suppress(msgspec.MsgspecError):
                record = msgspec.json.decode(line, type=StepRecord)
                done = record.end, path.stem.partition(".")[2]
                first[record.step] = min(first.get(record.step, done), done)
    pairs = list(pairwise(first[step] for step in sorted(first)))
    usual = median(after[0] - before[0] for before, after in pairs)
    lost = sum(after[0] - before[0] - usual for before, after in pairs if after[1] != before[1])
    return RANKS * (pairs[-1][1][0] - pairs[0][0][0]), RANKS * lost


def history_seconds(folder: Path) -> tuple[float, float]:
    """Return the same from a witness's history."""
    files = HistoryFiles(folder)
    time = JobTime(files.read_accounts())
    # In the order of writing, not of their dates: a campaign sets the witnesses' clock.
    spells = list(
        {spell.begin: spell for spell in (*files.intervals(0), *time.open_intervals())}.values()
    )
    trained = [at for at, spell in enumerate(spells) if spell.use == "train"]
    seconds: Counter[str] = Counter()
    for spell in spells[trained[0] : trained[-1] + 1]:
        seconds[spell.use] += spell.gpus * (spell.end - spell.begin)
    return seconds.total(), seconds["restart"] + seconds["redo"] + seconds["start"]


def compare(folder: Path) -> int:
    total, lost = recorded_seconds(folder / "campaign" / "records")
    print(f"ranks' records: {total:.0f} GPU-seconds, {lost:.0f} of them lost to restarts")
    worst = 1.0 if not (histories := sorted((folder / "campaign").rglob("history"))) else 0.0
    for history in histories:
        seen, seen_lost = history_seconds(history)
        worst = max(worst, abs(seen - total) / total, abs(seen_lost - lost) / (lost or total))
        print(
            f"{history.parent.name}: {seen:.0f} ({seen / total - 1:+.1%}), "
            f"{seen_lost:.0f} lost ({seen_lost / (lost or 1) - 1:+.1%})"
        )
    return int(worst > GOAL)


def main() -> int:
    if sys.argv[1:]:
        return compare(Path(sys.argv[1]))
    with tempfile.TemporaryDirectory() as folder:
        command = [str(Path(sys.executable).with_name("outrider")), "drill", "--campaign", "25"]
        subprocess.run([*command, "--seed", "1", "--out", folder], check=False)
        return compare(Path(folder))


if __name__ == "__main__":
    sys.exit(main())
