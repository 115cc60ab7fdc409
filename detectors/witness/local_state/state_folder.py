"""The format of a witness's own files: acknowledged signals, commands and the engine's memory."""

import contextlib
from pathlib import Path
from typing import Final

from outrider.formats import check_format

FORMAT: Final = 1


def mark_format(folder: Path) -> None:
    """Write the format's number into the folder. Raises LaterFormatError if it has a later one."""
    path = folder / "FORMAT"
    with contextlib.suppress(OSError, ValueError):  # the writers of the files report such a disk
        check_format(int(path.read_bytes()), FORMAT, str(folder))
        return
    with contextlib.suppress(OSError):
        folder.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{FORMAT}\n", encoding="ascii")
