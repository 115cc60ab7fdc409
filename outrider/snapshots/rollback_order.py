"""Order a rollback for a job that may be running, unless its SDK would ignore it."""

import contextlib
import json
from pathlib import Path
from typing import Literal

from outrider.snapshots import run_record
from outrider.snapshots.archive import Archive
from outrider.snapshots.errors import SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS
from outrider.snapshots.layout import MANIFEST, run_folders, step_folders
from outrider.snapshots.manifest import ShardFacts
from outrider.snapshots.rollback import read_rollbacks, record_rollback, request_in_format_1
from outrider.snapshots.shard import mapped, read_facts

#: Which rollbacks an SDK follows: those of this release, those of format 1, or none.
_Follows = Literal["timelines", "format 1", "none"]


def order_rollback(folder: Path, step: int, archive: Archive | None = None) -> None:
    """Record that the run with this folder continues after a step.

    Args:
        archive: of the job, which gets a copy of the record. The job uploads one only when it runs.

    Raises:
        ArchiveError: the rollback is recorded, but not in the archive.
        SnapshotError: the job would ignore it, or its rollbacks cannot be read.
        OSError: the job's folder cannot be written.
    """
    runs = run_folders(folder)
    follows = _last_sdk(runs)
    if follows == "timelines":
        record_rollback(folder, step)
        if archive is not None:
            archive.upload_rollbacks(read_rollbacks(folder))
        return
    is_simple = len(runs) == 1 and not any(e.later_runs for e in read_rollbacks(folder).entries)
    if follows == "format 1" and is_simple:
        request_in_format_1(folder, step)
        return
    why = (
        "release 0.3.0, which would not roll back all of its runs"
        if follows == "format 1"
        else "a release before 0.3.0, which would ignore the rollback"
    )
    raise SnapshotError(
        f"{folder}: nothing is changed: the job has last trained with {why}. Let it train a step "
        "with this release's SDK, then repeat the rollback"
    )


def _last_sdk(runs: list[Path]) -> _Follows:
    """Return what the SDK follows that has written the job's newest record or snapshot."""
    written = []
    for folder in runs:
        for path in (folder / run_record.NAME, *(at / MANIFEST for _, at in step_folders(folder))):
            with contextlib.suppress(OSError):
                written.append((path.stat().st_mtime_ns, path))
    for _, path in sorted(written, reverse=True):
        with contextlib.suppress(OSError, SnapshotError, IndexError, *DAMAGE_ERRORS):
            if path.name == MANIFEST:
                facts = _first_facts(path)
                if "timeline" in facts:
                    return "timelines"
                return "format 1" if "format" in facts.get("run", {}) else "none"
            if json.loads(path.read_bytes())["format"] >= run_record.FORMAT:
                return "timelines"
    return "none"


def _first_facts(manifest: Path) -> ShardFacts:
    """Return the facts in a snapshot's first shard; the agent may have written its entry."""
    name = json.loads(manifest.read_bytes())["shards"][0]["file"]
    with mapped(manifest.with_name(name)) as data:
        return read_facts(data)
