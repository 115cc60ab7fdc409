"""Read text files as people save them: with a byte order mark, as UTF-16, or as GB18030."""

import codecs
import re
from pathlib import Path
from typing import Final

from outrider.errors import InputError

#: Of a file that is read whole, unless its reader allows more.
FILE_BYTES_MAX: Final = 64 << 20
_BYTE_ORDER_MARKS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_NOT_ASCII: Final = re.compile(rb"[\x80-\xff]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029]")


def encoding_of(start: bytes) -> str | None:
    """Return the encoding of a text by its beginning, which may end within a character.

    None: it cannot be told. A Western code page is also valid GB18030 by chance, so that is taken
    only if each run of other bytes than ASCII consists of whole characters.
    """
    for bom, encoding in _BYTE_ORDER_MARKS:
        if start.startswith(bom):
            return encoding
    if _decodes(start, "utf-8"):
        return "utf-8-sig"
    runs = (match for match in _NOT_ASCII.finditer(start) if match.end() < len(start))
    is_chinese = all(len(match[0]) % 2 == 0 for match in runs) and _decodes(start, "gb18030")
    return "gb18030" if is_chinese else None


def read_text(path: Path, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Return the text of a file, with newlines at the ends of its lines.

    Raises:
        InputError: it cannot be read, is larger than `bytes_max`, or its encoding is not known.
    """
    content = bytearray()
    try:
        with path.open("rb") as file:
            while len(content) <= bytes_max and (part := file.read(1 << 20)):
                content += part
    except OSError as error:
        raise InputError(f"cannot be read: {error.strerror}", file=str(path)) from None
    if len(content) > bytes_max:
        raise InputError(f"is larger than {bytes_max >> 20} MiB", file=str(path))
    if content.startswith((b"\x1f\x8b", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ")):
        raise InputError("is compressed: unpack it first", file=str(path))
    try:
        text = content.decode(encoding_of(bytes(content)) or "utf-8")
    except UnicodeDecodeError:
        raise InputError("is not UTF-8 text: save it as that", file=str(path)) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def on_one_line(text: str) -> str:
    """Return text with escapes in place of line breaks and other control characters."""
    return _CONTROL.sub(lambda char: repr(char[0])[1:-1], text)


def _decodes(start: bytes, encoding: str) -> bool:
    try:
        codecs.getincrementaldecoder(encoding)().decode(start)
    except UnicodeDecodeError:
        return False
    return True
