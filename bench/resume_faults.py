"""Count the faults from public bug reports that `outrider check-resume` finds and names.

    python bench/resume_faults.py

The script is `tests/support/jobs/own_checkpoints_train.py`; its starts are forks of this process.
Exit status 1 if fewer than 18 faults are found or 16 named first, or a correct variant fails.
"""

import importlib
import re
import sys
from pathlib import Path
from typing import Any

CORRECT = ("plain", "dry-run accumulate", "noise", "unseeded")


def main() -> int:
    """Run the check on each fault and on each correct variant."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
    script = importlib.import_module("support.jobs.own_checkpoints_train")
    forked_check = importlib.import_module("support.forked_checks").forked_check

    def check(words: str) -> Any:
        return forked_check(script.train, "--steps=14", "train", "{scratch}", *words.split())

    found = named = 0
    for fault, (source, pattern) in script.FAULTS.items():
        report = check(fault)
        detail = report["difference"]["detail"] if report["outcome"] == "differs" else ""
        found += bool(detail)
        named += bool(re.search(pattern, detail))
        print(f"{fault} ({source}): {detail or report['outcome']}", flush=True)
    alarms = [words for words in CORRECT if not check(words)["passed"]]
    print(f"found {found} of {len(script.FAULTS)}, named {named}; false alarms: {alarms or 'none'}")
    return int(found < 18 or named < 16 or bool(alarms))


if __name__ == "__main__":
    sys.exit(main())
