"""Tell in a restarted rank whether a write would destroy the work of an earlier attempt.

Files are known by their times, so those of another node or of native code count too. Standard
library only.
"""

import contextlib
import os
import re
import stat
import time
from pathlib import Path
from typing import Final

from outrider.protocol.resume_trace import has_tensors

CHECKPOINT_NAME: Final = re.compile(
    r"^(?!.*\.(?:log|jsonl|csv|ya?ml|lock)$).*(?:ckpt|checkpoint|snapshot|state|resume|latest|last"
    r"|progress|step|epoch|model|weights|\.(?:pth?|safetensors|pkl|npz)$)",
    re.IGNORECASE,
)
#: The time of the first step after a requeue, which no launcher knows: files of any age count.
UNKNOWN_T: Final = -1.0
#: Without these words, a file that has no tensors may be a record of progress, which costs no work.
_STATE_WORDS: Final = re.compile("ckpt|checkpoint|snapshot|state|model|weights", re.IGNORECASE)
#: The times of files lag behind the clock by up to a tick of the kernel.
_TICK_SECONDS: Final = 0.02
#: The last record of a zip archive without a comment: its size and its signature.
_ZIP_END: Final = (22, b"PK\5\6")


class EarlierCheckpoints:
    """The checkpoints that the job has written before this rank began.

    Args:
        trained_t: the job's first step, in seconds since 1970. Older files, such as pretrained
            weights or a cache, are not its work.
    """

    def __init__(self, trained_t: float) -> None:
        self._pid = os.getpid()
        self._is_time_known = trained_t != UNKNOWN_T
        self._trained_t = trained_t - _TICK_SECONDS
        self._began_t = time.time() - _TICK_SECONDS

    def includes(self, path: str, *, has_stepped: bool) -> bool:
        """Return whether a file that the script reads is one of them."""
        if not self._is_time_known and (has_stepped or os.getpid() != self._pid):
            return False  # or each file of its data would be opened twice
        is_work = self._status(path, follows_links=True) is not None
        return is_work and bool(CHECKPOINT_NAME.match(Path(path).name) or has_tensors(Path(path)))

    def first_unread(self, path: str, *, may_precede_load: bool) -> str:
        """Return a checkpoint at or below a path that must not be replaced; empty: there is none.

        Args:
            may_precede_load: the script may be writing its options, as each start does.
        """
        if may_precede_load and not self._is_time_known:
            return ""  # each start may write its initial weights
        below = (Path(folder, name) for folder, _, names in os.walk(path) for name in names)
        for file in below if os.path.isdir(path) and not os.path.islink(path) else [Path(path)]:
            found = self._status(file)
            # The time of access shows a read by native code or another rank, if the mount keeps it.
            is_unread = found and max(found.st_mtime, found.st_atime) < self._began_t
            if is_unread and _is_checkpoint(file, may_precede_load) and not _is_cut_short(file):
                return str(file)
        return ""

    def _status(self, path: str | Path, *, follows_links: bool = False) -> os.stat_result | None:
        """Return the status of a file that the training has written; None: it is no such file."""
        with contextlib.suppress(OSError):
            found = os.stat(path, follow_symlinks=follows_links)
            if stat.S_ISREG(found.st_mode) and found.st_size and found.st_mtime >= self._trained_t:
                return found
        return None


def _is_checkpoint(path: Path, may_be_options: bool) -> bool:
    if may_be_options:
        return bool(CHECKPOINT_NAME.match(path.stem)) and has_tensors(path)
    is_named = CHECKPOINT_NAME.match(path.name) and _STATE_WORDS.search(path.name)
    return bool(is_named) or has_tensors(path)


def _is_cut_short(path: Path) -> bool:
    """Return whether a file is an archive, as `torch.save` writes one, that lacks its end."""
    size_bytes, signature = _ZIP_END
    with path.open("rb") as file:
        head = file.read(2)
        file.seek(max(0, file.seek(0, os.SEEK_END) - size_bytes))
        return head == b"PK" and not file.read().startswith(signature)
