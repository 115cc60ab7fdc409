"""Read the small JSON files of a job's folder that carry the number of their format."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from outrider.model.formats import refusal
from outrider.snapshots.errors import LaterReleaseError, RestoreError, SnapshotError
from outrider.snapshots.fence import DAMAGE_ERRORS


@dataclass(frozen=True, slots=True)
class VersionedJson:
    """One kind of such a file. Its methods raise LaterReleaseError for a later format.

    Attributes:
        format: the newest that this release reads.
        error: raised if the file cannot be read or is damaged.
        damaged: the message for a damaged file, after its path.
    """

    format: int
    error: type[SnapshotError | RestoreError]
    damaged: str

    def parse[Record](self, text: bytes, source: str, convert: Callable[[Any], Record]) -> Record:
        """Return `convert(table)`, which raises one of `DAMAGE_ERRORS` if the table is invalid."""
        try:
            table = json.loads(text)
            if reason := refusal(table["format"], self.format):
                raise LaterReleaseError(f"{source}: {reason}")
            return convert(table)
        except DAMAGE_ERRORS:
            raise self.error(f"{source}: {self.damaged}") from None

    def read[Record](self, path: Path, convert: Callable[[Any], Record]) -> Record | None:
        """Return what `parse` makes of a file; None: there is no such file."""
        try:
            return self.parse(path.read_bytes(), str(path), convert)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise self.error(f"{path}: cannot be read: {error.strerror}") from None
