"""Count the faults from public bug reports that `outrider check-resume` finds and names.

    python bench/resume_faults.py

The script is `tests/support/jobs/own_checkpoints_train.py`; its starts are forks of this process.
Unless it is `complete`, it loses the harmless values in `LOST`. Each fault runs without and with
noisy gradients, and without and with `--accept` for those values.

Exit status 1 if a fault is not found, or fewer than 16 are named first. Also if a correct variant
does not pass without `--accept`.
"""

import importlib
import itertools
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

#: A sum that is only printed, and a generator from which the loader draws an unused seed.
LOST = ("loss_sum", "loader.generator")
CORRECT = (
    *("plain", "dry-run accumulate", "noise", "noise dry-run accumulate", "unseeded"),
    *("complete", "noise complete"),
)

#: Takes the script's words and the accepted names, and returns the JSON report.
Check = Callable[[str, Sequence[str]], Any]


def finds_faults(
    check: Check, faults: Mapping[str, tuple[str, str]], variant: str, accepted: Sequence[str]
) -> bool:
    """Return whether all faults are found, and enough of them named."""
    found = named = passed = 0
    for fault, (source, pattern) in faults.items():
        report = check(f"{variant} {fault}", accepted)
        detail = report["difference"]["detail"] if report["outcome"] == "differs" else ""
        found += bool(detail)
        named += bool(re.search(pattern, detail))
        passed += report["passed"]
        print(f"{fault} ({source}): {detail or report['reason'] or 'exact'}", flush=True)
    title = f"{variant}, accepting {', '.join(accepted) or 'nothing'}"
    print(f"{title}: found {found} of {len(faults)}, named {named}, passed {passed}")
    return found == len(faults) and named >= 16 and not passed


def passes_correct(check: Check, words: str) -> bool:
    """Return whether a correct variant passes with nothing accepted."""
    report = check(words, ())
    why = report.get("difference") or report.get("not_compared") or report["reason"]
    print(f"correct, {words}: {report['outcome']} {why}", flush=True)
    return bool(report["passed"])


def main() -> int:
    """Run the check on each correct variant and on each fault."""
    sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
    script = importlib.import_module("support.jobs.own_checkpoints_train")
    forked_check = importlib.import_module("support.forked_checks").forked_check

    def check(words: str, accepted: Sequence[str]) -> Any:
        options = ["--steps=14", *(f"--accept={name}" for name in accepted)]
        return forked_check(script.train, *options, "train", "{scratch}", *words.split())

    results = [passes_correct(check, words) for words in CORRECT]
    for accepted, variant in itertools.product((LOST, ()), ("plain", "noise")):
        results.append(finds_faults(check, script.FAULTS, variant, accepted))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
