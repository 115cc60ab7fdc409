"""Follow the epochs of a log, in which steps may count from the beginning again."""

import re
from typing import Final

from outrider.parsers.text.rules import Record

_NUMBER: Final = re.compile(r"(?i)\bepoch\W{0,4}(\d{1,9})")
#: The end of a line such as `Epoch 3/30` or `--- starting epoch 3 ---`, with or without digits.
_HEADING: Final = re.compile(rb"poch[ :#\[][-\d /\]:=*#.\r]{0,80}$", re.MULTILINE)


def epoch_in(text: str) -> int | None:
    """Return the number of the epoch that a line names."""
    match = _NUMBER.search(text)
    return int(match[1]) if match else None


def is_next_epoch(before: str, after: str) -> bool:
    """Return whether a line names the epoch after that of another."""
    old = epoch_in(before)
    return old is not None and epoch_in(after) == old + 1


def with_epoch_headings(
    block: bytes, outline: bytes, records: list[tuple[int, Record]]
) -> list[tuple[int, Record]]:
    """Add a record `epoch` for each line of a block that ends with one, and has no record.

    Args:
        outline: the block's different lines without their digits.
    """
    if not _HEADING.search(outline):
        return records
    known = {offset for offset, _ in records}
    added = []
    offset = counted = 0
    for match in _HEADING.finditer(block):
        offset += block.count(b"\n", counted, match.start())
        counted = match.start()
        if offset not in known:
            added.append((offset, Record(kind="epoch", text=f"E{match[0].decode().strip()}")))
    return sorted(added + records, key=lambda item: item[0]) if added else records
