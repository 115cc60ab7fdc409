"""The table of stored formats in `contributing/formats.md` has the numbers of the code."""

import re
from pathlib import Path

from detectors.core.leader import council_state
from detectors.ledger import etcd_replica, statements
from detectors.witness.history import files as history_files
from detectors.witness.local_state import journal_lines, state_folder
from outrider.cli.check_nodes import output as check_nodes_output
from outrider.cli.check_resume import report as check_resume_report
from outrider.config import site
from outrider.launcher import code_changes, job_secrets
from outrider.protocol import area, credentials, progress_page
from outrider.snapshots import (
    fence,
    fixed_size,
    holders,
    layout,
    node_files,
    rank_states,
    rollback,
    rollback_history,
    run_record,
    writer_claim,
)

ROOT = Path(__file__).parents[2]


def constant(name: str) -> int:
    """Return the number that ends a constant of the SDK, whose modules would import torch."""
    folders = (ROOT / "outrider/sdk", ROOT / "outrider/integrations")
    module, _, variable = name.partition(".")
    (path,) = (path for folder in folders for path in folder.rglob(f"{module}.py"))
    (number,) = re.findall(rf'(?m)^{variable}\b.* = \D*(\d+)"?$', path.read_text())
    return int(number)


def number_of(magic: bytes) -> int:
    return int(magic[-1:])


#: The start of a row -> the numbers in its column "today".
NUMBERS = {
    "site file": {site.FORMAT},
    "node credential": {credentials.CREDENTIAL_FORMAT},
    "SQLite ledger": {statements.VERSION},
    "entry in etcd": {1, etcd_replica.FORMAT},
    "council's state": {council_state.STATE_VERSION},
    "a witness's signals": {state_folder.FORMAT},
    "journal": {journal_lines.FORMAT},
    "a witness's `history/`": {history_files.FORMAT},
    "snapshot": {layout.FORMAT_VERSION, layout.FORMAT_WITHOUT_DELTAS},
    "node file": {number_of(node_files._MAGIC)},
    "a snapshot's description": {constant("run_identity.FORMAT")},
    "`replicas/holders`": {holders._FORMAT},
    "`ranks/`": {number_of(rank_states._MAGIC)},
    "`outrider_job.json`": {constant("transformers._OWNER_FORMAT")},
    "`FENCE`": {fence.FORMAT},
    "`ROLLBACK.json`": {rollback.FORMAT},
    "`RUN.json`": {run_record.FORMAT},
    "`.writer.json`": {writer_claim.FORMAT},
    "`SIZE.json`": {fixed_size._FORMAT},
    "`REPLAYS.json`": {rollback_history.FORMAT},
    "the launchers' `.code.json`": {code_changes.FORMAT},
    "the launchers' secret": {job_secrets.FORMAT},
    "progress page, copy area": {progress_page.VERSION, area.VERSION},
    "the JSON of": {check_nodes_output.JSON_FORMAT, check_resume_report._JSON_FORMAT},
    "in a copy area, how often": {number_of(area._TERMS_MAGIC)},
    "in a copy area, the partner": {number_of(area._REFUSAL_MAGIC)},
}


def test_every_documented_format_number_is_that_of_the_code() -> None:
    page = (ROOT / "contributing/formats.md").read_text()
    section = page.partition("## Stored formats")[2].partition("\n## ")[0]
    documented = {}
    for what, where, today in re.findall(r"(?m)^\| (.*?) \| (.*?) \| (\d.*?) \|", section):
        if where != "none":
            row = next((start for start in NUMBERS if what.startswith(start)), what)
            documented[row] = set(map(int, re.findall(r"\d+", today)))
    assert documented == NUMBERS
