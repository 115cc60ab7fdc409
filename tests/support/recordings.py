"""Compare the core's decisions with those recorded in `tests/recorded`.

A refactoring leaves the recordings as they are. After an intended change, `make record` rewrites
them; the difference is then a commit of its own.
"""

import json
import os
from pathlib import Path

import msgspec

from outrider.incidents import Action, IncidentChange

FOLDER = Path(__file__).parent.parent / "recorded"


def decision_line(decision):
    """Return what was decided and when. Explanations are left out: they may be reworded."""
    if isinstance(decision, IncidentChange):
        what = f"{decision.fault} {decision.subject} {decision.response} {decision.culprit}"
        return f"{decision.t:.2f} {decision.event} {decision.incident[:6]} {what}"
    assert isinstance(decision, Action)
    target = msgspec.to_builtins(decision.target)
    if "ranks" in target:
        target["ranks"] = len(target["ranks"])
    if target.get("replace"):
        target["replace"] = sorted({f"{move['from']}>{move['to']}" for move in target["replace"]})
    words = " ".join(f"{key}={value}" for key, value in target.items() if value not in (None, ()))
    refused = f" refused: {decision.refused.split(':')[0]}" if decision.refused else ""
    return f"{decision.t:.2f} {decision.action} {decision.incident[:6]} {words}{refused}"


def check(file, name, lines):
    """Assert that `lines` are those recorded under `name`, or record them."""
    path = FOLDER / f"{file}.json"
    recorded = json.loads(path.read_text()) if path.exists() else {}
    if os.environ.get("OUTRIDER_TEST_RECORD"):
        path.write_text(json.dumps(recorded | {name: lines}, indent=1, sort_keys=True) + "\n")
        return
    assert lines == recorded.get(name), "the decisions differ; if that is intended: make record"
