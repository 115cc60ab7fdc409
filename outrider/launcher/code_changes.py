"""Detect that a job's script or packages have changed since its previous attempt.

A restart runs whatever is on disk at that moment. The launcher of rank 0 compares digests of the
script and of the project's modules that rank 0 has run, and the versions of installed packages. The
record is kept beside the job's snapshots, so that a requeued job has it too.
"""

import contextlib
import json
import os
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from outrider.launcher.imports.record import digest_of
from outrider.snapshots import files

#: The record in the job's folder of snapshots. It is only a hint: one that cannot be read is none.
RECORD: Final = ".code.json"
FORMAT: Final = 1
#: Changes that one line names.
NAMED_MAX: Final = 5
_PACKAGE: Final = "package "


class CodeWatch:
    """Compares the code of each attempt with that of the one before.

    Args:
        folder: the job's folder of snapshots; None: it has none.
    """

    def __init__(self, folder: Path | None) -> None:
        self._record = folder / RECORD if folder is not None else None
        self._known: dict[str, str] | None = None
        self._lock = threading.Lock()

    def check(self, sources: Iterable[Path]) -> str:
        """Return a line that names what has changed; empty: nothing has. Blocks on file I/O.

        Args:
            sources: files to compare from now on, besides those that are known.
        """
        with self._lock:
            before = self._read()
            known = (Path(name) for name in before if not name.startswith(_PACKAGE))
            now = _digests({*sources, *known}) | _package_versions()
            self._write(now)
        changed = [name for name in sorted(now | before) if now.get(name) != before.get(name)]
        if not before or not changed:
            return ""
        more = f" and {len(changed) - NAMED_MAX} more" if len(changed) > NAMED_MAX else ""
        named = ", ".join(changed[:NAMED_MAX])
        return f"the code has changed since the job's last start: {named}{more}"

    def add(self, sources: Mapping[str, str]) -> None:
        """Note files that a rank has run, with their digests at that time. Blocks on file I/O."""
        with self._lock:
            digests = {os.path.relpath(path): digest for path, digest in sources.items() if digest}
            self._write(self._read() | digests)

    def _read(self) -> dict[str, str]:
        if self._known is None:
            self._known = self._read_record()
        return self._known

    def _write(self, code: dict[str, str]) -> None:
        if code != self._known and self._record is not None:
            with contextlib.suppress(OSError):
                files.replace(self._record, json.dumps({"format": FORMAT, "code": code}).encode())
        self._known = code

    def _read_record(self) -> dict[str, str]:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            if (
                self._record
                and (known := json.loads(self._record.read_bytes()))["format"] == FORMAT
            ):
                return dict(known["code"])
        return {}


def _digests(sources: Iterable[Path]) -> dict[str, str]:
    return {os.path.relpath(path): digest for path in sources if (digest := digest_of(path))}


def _package_versions() -> dict[str, str]:
    """Read the names of the metadata folders: `importlib.metadata` would open a file in each."""
    found: dict[str, str] = {}
    for folder in filter(os.path.isdir, sys.path):
        with contextlib.suppress(OSError):
            for entry in os.listdir(folder):
                if entry.endswith(".dist-info"):
                    name, _, version = entry.removesuffix(".dist-info").partition("-")
                    found.setdefault(_PACKAGE + name, version)
    return found
