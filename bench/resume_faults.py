"""Count the faults from public bug reports that `outrider check-resume` finds and names.

    python bench/resume_faults.py

The script is `tests/support/jobs/own_checkpoints_train.py`; its starts are forks of this process.
Each case runs without and with noisy gradients. Exit status 1 if a fault passes, fewer than 18 are
found or 16 named first, or a correct variant does not pass.
"""

import importlib
import re
import sys
from pathlib import Path
from typing import Any

CORRECT = ("plain", "dry-run accumulate", "noise", "noise dry-run accumulate", "unseeded")
#: Unlike those, these lose no value at all.
COMPLETE = ("complete", "noise complete")


def main() -> int:
    """Run the check on each fault and on each correct variant."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
    script = importlib.import_module("support.jobs.own_checkpoints_train")
    forked_check = importlib.import_module("support.forked_checks").forked_check

    def check(words: str) -> Any:
        return forked_check(script.train, "--steps=14", "train", "{scratch}", *words.split())

    has_failed = False
    for variant in ("plain", "noise"):
        found = named = passed = 0
        for fault, (source, pattern) in script.FAULTS.items():
            report = check(f"{variant} {fault}")
            detail = report["difference"]["detail"] if report["outcome"] == "differs" else ""
            found += bool(detail)
            named += bool(re.search(pattern, detail))
            passed += report["passed"]
            print(f"{fault} ({source}): {detail or report['reason'] or 'exact'}", flush=True)
        print(f"{variant}: found {found} of {len(script.FAULTS)}, named {named}, passed {passed}")
        has_failed |= found < 18 or named < 16 or passed > 0
    for words in (*CORRECT, *COMPLETE):
        report = check(words)
        why = report.get("difference") or ", ".join(report.get("not_compared", ()))
        print(f"correct, {words}: {report['outcome']} {why or report['reason']}", flush=True)
        has_failed |= not report["passed"]
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
