"""Check that a job's folder is this user's and can hold snapshots, and close it to other users."""

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import NamedTuple

from outrider.snapshots import files, run_record


class FolderAccess(NamedTuple):
    """What a trial has shown. Each text is empty if all is well.

    Attributes:
        foreign: whose folder it is, if another user's.
        unusable: why no snapshot can be published there.
    """

    foreign: str = ""
    unusable: str = ""


def try_folder(folder: Path) -> FolderAccess:
    """Create the folder, and publish one file in it as a snapshot's files are published."""
    trial = folder / f".trial-{os.urandom(4).hex()}"
    user = os.geteuid()
    unusable = ""
    doing = "written"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        files.replace(trial, b"\n")
        user = trial.stat().st_uid  # the storage may map users
        doing = "linked"
        files.link_over(trial, trial.with_suffix(".linked"))
    except OSError as error:
        unusable = f"no file can be {doing} in {folder}: {error.strerror}"
        if doing == "linked" or error.errno in (errno.ENOSYS, errno.EOPNOTSUPP):
            unusable += (
                ". Snapshots need rename and hard links, which mounted buckets lack: use a shared "
                "file system for OUTRIDER_SNAPSHOTS, and the bucket's URL as OUTRIDER_ARCHIVE"
            )
    for path in (trial, trial.with_suffix(".linked")):
        with contextlib.suppress(OSError):
            path.unlink()
    if (owner := _owner(folder)) not in (None, user):
        return FolderAccess(f"{folder} belongs to the run of another user (uid {owner})", unusable)
    with contextlib.suppress(OSError):  # an administrator's folder keeps its mode
        mode = stat.S_IMODE(folder.stat().st_mode)
        is_for_group = (mode | folder.parent.stat().st_mode) & stat.S_ISGID
        folder.chmod(mode & (~0o007 if is_for_group else ~0o077))
    return FolderAccess("", unusable)


def _owner(folder: Path) -> int | None:
    """Return the user who has trained in a folder; None: nobody has."""
    with contextlib.suppress(OSError):
        try:
            return (folder / run_record.NAME).stat().st_uid
        except PermissionError:
            return folder.stat().st_uid
    return None
