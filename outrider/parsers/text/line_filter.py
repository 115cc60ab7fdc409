"""Find the lines of a log that contain one of many texts, at about the speed of one search.

Most lines of a log have one of a few forms that differ only in their numbers. A form that contains
none of the texts is remembered, and the next line of that form costs one look-up.
"""

from collections.abc import Iterable
from functools import lru_cache
from itertools import count
from typing import Final

#: What differs between lines of one form: the digits of decimal numbers, or of hexadecimal ones.
DECIMAL: Final = b"0123456789"
HEXADECIMAL: Final = b"0123456789abcdef"
#: Forms that are remembered, and the longest of them in bytes.
FORMS_MAX: Final = 20_000
FORM_BYTES_MAX: Final = 400
#: With more new forms in one block, only the texts that occur in them are searched.
MISSES_MAX: Final = 64
#: Texts are compared as strings: `in` on bytes first tries its operand as a number, which is slow.
_BYTE_BY_BYTE: Final = "latin-1"


class LineFilter:
    """Finds the lines that may contain one of `texts`.

    Texts and lines are compared without their variable characters, so a line that contains a text
    is always found; a few others are found too.

    Args:
        texts: what a line may contain.
        variable: the characters that may differ between two lines of one form.
    """

    def __init__(self, texts: Iterable[str], variable: bytes = DECIMAL) -> None:
        self._variable = variable
        self._texts = _shortest_forms(tuple(texts), variable)
        self._others: set[bytes] = set()
        self._last_forms: set[bytes] = set()
        self._sampled: set[int] = set()

    def outline(self) -> bytes:
        """Return the different forms of the last block's lines, one in each line.

        A text without variable characters is in the block only if it is in this, which is shorter.
        """
        return b"\n".join(self._last_forms)

    def samples(self, block: bytes, most: int) -> list[tuple[int, bytes]]:
        """Return one line of each form that is new in the last block, with its number from 0.

        Args:
            block: what `lines` was last called with.
            most: no further block is sampled after so many forms.
        """
        if len(self._sampled) >= most:
            return []
        new = [form for form in self._last_forms if hash(form) not in self._sampled]
        if not new:
            return []
        self._sampled.update(map(hash, new))
        forms = block.translate(None, self._variable).split(b"\n")
        numbers = dict(zip(forms, count()))
        lines = block.split(b"\n")
        return [(number, lines[number]) for number in sorted(numbers[form] for form in new)[:most]]

    def lines(self, block: bytes) -> list[tuple[int, bytes]]:
        """Return the lines of a block that may contain a text, with their numbers from 0."""
        forms = block.translate(None, self._variable).split(b"\n")
        self._last_forms = set(forms)
        new = self._last_forms - self._others
        texts = self._texts
        if len(new) > MISSES_MAX:
            whole = b"\n".join(new).decode(_BYTE_BY_BYTE)
            texts = tuple(text for text in texts if text in whole)
        found = {form for form in new if any(map(form.decode(_BYTE_BY_BYTE).__contains__, texts))}
        if len(self._others) >= FORMS_MAX:
            self._others.clear()
        self._others.update(form for form in new - found if len(form) <= FORM_BYTES_MAX)
        if not found:
            return []
        lines = block.split(b"\n")
        return [(number, lines[number]) for number, form in enumerate(forms) if form in found]


@lru_cache(maxsize=8)  # a folder has a filter for each of its files, all with the same texts
def _shortest_forms(texts: tuple[str, ...], variable: bytes) -> tuple[str, ...]:
    """Return the texts without their variable characters.

    A text that contains another one is left out: it is found with the other.
    """
    forms = dict.fromkeys(
        text.encode().translate(None, variable).decode(_BYTE_BY_BYTE) for text in texts
    )
    assert all(forms), "a text consists of variable characters only"
    kept: list[str] = []
    for form in sorted(forms, key=len):
        if not any(map(form.__contains__, kept)):
            kept.append(form)
    return tuple(kept)
