"""Detect that a job's script or packages have changed since its previous attempt.

A restart runs whatever is on disk at that moment. The launcher of rank 0 compares digests of the
script and of the project's modules that it imports, and the versions of installed packages. The
record is kept beside the job's snapshots, so that a requeued job has it too.
"""

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from outrider.snapshots import files

#: The record in the job's folder of snapshots. It is only a hint: one that cannot be read is none.
RECORD: Final = ".code.json"
FORMAT: Final = 1
#: Changes that one line names.
NAMED_MAX: Final = 5


class CodeWatch:
    """Compares the code of each attempt with that of the one before.

    Args:
        folder: the job's folder of snapshots; None: it has none.
    """

    def __init__(self, folder: Path | None) -> None:
        self._record = folder / RECORD if folder is not None else None
        self._known: dict[str, str] | None = None

    def check(self, sources: Iterable[Path]) -> str:
        """Return a line that names what has changed; empty: nothing has. Blocks on file I/O."""
        before = self._known if self._known is not None else self._read_record()
        now = self._known = _digests(sources) | _package_versions()
        if now != before and self._record is not None:
            with contextlib.suppress(OSError):
                files.replace(self._record, json.dumps({"format": FORMAT, "code": now}).encode())
        changed = [name for name in now | before if now.get(name) != before.get(name)]
        if not before or not changed:
            return ""
        more = f" and {len(changed) - NAMED_MAX} more" if len(changed) > NAMED_MAX else ""
        named = ", ".join(changed[:NAMED_MAX])
        return f"the code has changed since the job's last start: {named}{more}"

    def _read_record(self) -> dict[str, str]:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            if (
                self._record
                and (known := json.loads(self._record.read_bytes()))["format"] == FORMAT
            ):
                return dict(known["code"])
        return {}


def _digests(sources: Iterable[Path]) -> dict[str, str]:
    found = {}
    for path in sources:
        with contextlib.suppress(OSError):
            found[os.path.relpath(path)] = hashlib.blake2s(path.read_bytes()).hexdigest()[:16]
    return found


def _package_versions() -> dict[str, str]:
    """Read the names of the metadata folders: `importlib.metadata` would open a file in each."""
    found: dict[str, str] = {}
    for folder in filter(os.path.isdir, sys.path):
        with contextlib.suppress(OSError):
            for entry in os.listdir(folder):
                if entry.endswith(".dist-info"):
                    name, _, version = entry.removesuffix(".dist-info").partition("-")
                    found.setdefault(f"package {name}", version)
    return found
