"""The format of a witness's own files: acknowledged signals, commands and the engine's memory."""

import contextlib
from pathlib import Path
from typing import Final

from outrider.model.formats import check_format

#: Format 5 lacks NVLink domains, format 4 since when jobs are over, and format 3 the pauses of jobs
#: and the parts of nodes. Format 2 lists jobs by name, and format 1 also has a line for each rank's
#: exit. All are read.
FORMAT: Final = 6


def mark_format(folder: Path) -> None:
    """Write the format's number into the folder. Raises LaterFormatError if it has a later one."""
    path = folder / "FORMAT"
    with contextlib.suppress(OSError, ValueError):  # the writers of the files report such a disk
        check_format(found := int(path.read_bytes()), FORMAT, str(folder))
        if found == FORMAT:
            return
    with contextlib.suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{FORMAT}\n", encoding="ascii")
