"""Count how often `outrider inspect` names the cause of logs whose cause is known.

Usage: python bench/inspect_accuracy.py [--list] LOG..

Beside each `NAME.log` stands `NAME.json`: {"faults": [..], "user_error": true or false}. `faults`
are the acceptable first answers; ["none"] marks a harmless log. `--list` names each miss: leave it
out for logs that are only measured.
"""

import json
import sys
from collections import Counter
from pathlib import Path

from click.testing import CliRunner

from detectors.inspect.command import inspect

MACHINE_PARTS = ("gpu", "node", "nic", "link", "switch", "storage")
QUIET = ("ignore", "watch")


def judge(log: Path) -> tuple[str, str]:
    """Return the outcome for one log, and what was answered."""
    label = json.loads(log.with_suffix(".json").read_text())
    output = CliRunner().invoke(inspect, ["--json", "--all", str(log)], standalone_mode=False)
    found = [json.loads(line) for line in output.stdout.splitlines()]
    answer = "; ".join(
        f"{finding['fault']} {finding['response']} {finding['culprit']}" for finding in found
    )
    answer += f" (wanted: {', '.join(label['faults'])})"
    actionable = [finding for finding in found if finding["response"] not in QUIET]
    if label["user_error"] and any(finding["culprit"] in MACHINE_PARTS for finding in actionable):
        return "user's error blamed on a machine", answer
    if (
        label["faults"] == ["none"]
        and not actionable
        and any(finding["response"] == "watch" for finding in found)
    ):
        return "harmless log with a finding at watch", answer
    if "none" in label["faults"] and not actionable:
        return "right: harmless", answer
    if label["faults"] == ["none"]:
        return "false alarm", answer
    if not found:
        return "nothing found", answer
    first = found[0]
    if first["fault"] not in label["faults"]:
        return "wrong fault", answer
    if first["response"] == "ignore":
        return "right: at ignore", answer
    return "right: by an entry" if first.get("data", {}).get(
        "message"
    ) else "right: by a rule", answer


def main() -> None:
    logs = [Path(name) for name in sys.argv[1:] if name != "--list"]
    if not logs:
        print(__doc__)
        return
    counts: Counter[str] = Counter()
    for log in logs:
        outcome, answer = judge(log)
        counts[outcome] += 1
        if "--list" in sys.argv and not outcome.startswith("right"):
            print(f"{log}: {outcome}: {answer}")
    for outcome, count in sorted(counts.items()):
        print(f"{count:5}  {outcome}")
    right = sum(count for outcome, count in counts.items() if outcome.startswith("right"))
    print(f"{right} of {len(logs)} right ({right / len(logs):.0%})")


if __name__ == "__main__":
    main()
