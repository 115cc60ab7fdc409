"""Decide between the removal of a snapshot and a rollback to it, which may be on other machines.

Not every shared file system has locks. So each side first puts its marker into the snapshot's
folder, and then looks for the other's: at least one of them sees the other, and gives way. A
rollback's marker stays, for those who have read the job's rollbacks before it was recorded.
"""

import contextlib
import os
import re
import secrets
import shutil
from pathlib import Path
from typing import Final

from outrider.snapshots.layout import MANIFEST

_REMOVING: Final = "REMOVING."
_HOLD: Final = re.compile(r"HOLD\.t(\d+)\.\w+")


def hold(folder: Path, timeline: int) -> Path | None:
    """Keep a snapshot for the rollback that will begin a timeline.

    Returns:
        The marker, to be removed if no rollback is recorded; None: the snapshot is being removed.

    Raises:
        OSError: the folder cannot be written.
    """
    marker = folder / f"HOLD.t{timeline}.{secrets.token_hex(4)}"
    with contextlib.suppress(FileNotFoundError):
        marker.touch()
        # In this order: a removal's marker goes only after the MANIFEST.
        is_chosen = any(name.startswith(_REMOVING) for name in os.listdir(folder))
        if not is_chosen and (folder / MANIFEST).exists():
            return marker
        marker.unlink()
    return None


def remove_unless_held(folder: Path, timeline: int) -> bool:
    """Remove a snapshot; return False if a rollback holds it that the caller does not know of.

    Args:
        timeline: the newest of the rollbacks by which the caller has chosen the snapshot.

    Raises:
        OSError: it cannot be removed.
    """
    marker = folder / f"{_REMOVING}{secrets.token_hex(4)}"
    with contextlib.suppress(OSError):  # full storage must be freed, and takes no rollback either
        marker.touch()
    if _is_held(folder, timeline):
        marker.unlink(missing_ok=True)
        return False
    (folder / MANIFEST).unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)
    return True


def _is_held(folder: Path, timeline: int) -> bool:
    try:
        names = os.listdir(folder)
    except FileNotFoundError:
        return False
    return any(int(found[1]) > timeline for name in names if (found := _HOLD.fullmatch(name)))
