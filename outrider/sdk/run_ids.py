"""A name for a run that stays the same across its restarts, for experiment trackers."""

import contextlib
import secrets
import zlib
from typing import Final

from outrider.sdk.log import warn_once
from outrider.sdk.settings import RankIdentity
from outrider.snapshots import files
from outrider.snapshots.layout import job_folder

#: In the job's folder, so a job that starts from scratch in an emptied folder gets a new name.
_FILE: Final = "RUN_ID"
_JOB_LENGTH_MAX: Final = 48


def run_id(identity: RankIdentity | None = None) -> str:
    """Return a name such as `llm-3fa85f64` that is the same in every start of this job's run.

        wandb.init(id=outrider.run_id(), resume="allow")
        SummaryWriter(f"logs/{outrider.run_id()}")

    It may be called before `attach`, and on any rank. Without a folder for snapshots every call
    returns a new name, since every start is then a new run.
    """
    identity = identity or RankIdentity.from_environment()
    prefix = identity.job[:_JOB_LENGTH_MAX]
    name = f"{prefix}-{secrets.token_hex(4)}"
    if identity.root is None:
        return name
    path = job_folder(identity.root, identity.job) / _FILE
    try:
        if not path.exists():
            path.parent.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(FileExistsError):  # the first rank's name counts
                files.write_new(path, [f"{name}\n".encode()])
        if stored := path.read_text(errors="replace").strip():
            return stored
        # Emptied by a loss of power. All ranks derive the same name from it, and none writes.
        name = f"{prefix}-{zlib.crc32(str(path.stat().st_mtime_ns).encode()):08x}"
        warn_once("run id", f"{path} is empty: the run continues in trackers as {name}")
        return name
    except OSError as error:
        warn_once("run id", f"{path}: {error.strerror}: a restart begins a new run in trackers")
        return name
