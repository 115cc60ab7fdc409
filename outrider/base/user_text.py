"""Turn the files that people save into text.

Settings and tables are read as Unicode, and never in a guessed code page: a few letters do not tell
one from another, and a wrong guess renames a rack. Other bytes become U+FFFD. That is harmless in a
comment or an unused column, and `check_decoded` refuses it in a value.
"""

import codecs
import json
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

lazy import charset_normalizer

from outrider.base.errors import InputError

#: Of a file that is read whole, unless its reader allows more.
FILE_BYTES_MAX: Final = 64 << 20
_LOG_ENCODINGS: Final = ["utf_16", "utf_32", "gb18030"]
_UNDECODED_WORD: Final = re.compile(r"\w{0,30}\ufffd[\w\ufffd]{0,30}")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f-\x9f\u2028\u2029]")


def decode(content: bytes) -> str:
    """Return the text of UTF-8, UTF-16 or UTF-32, without a byte order mark."""
    return content.decode(json.detect_encoding(content), "replace")


def check_decoded(values: object, file: str) -> None:
    """Raise InputError if what was parsed from a file has bytes that `decode` could not read."""
    if word := _UNDECODED_WORD.search(repr(values)):
        advice = (
            "save the file as UTF-8, or convert it with `iconv -f ENCODING -t UTF-8`, "
            "where ENCODING is the one it has, such as CP1252 or GB18030"
        )
        raise InputError(f"{word[0]!r} is not UTF-8 text: {advice}", file=file)


def log_encoding(start: bytes) -> str:
    """Return the encoding of a log by its beginning, which may end within a character."""
    # The library takes milliseconds for a file, and may prefer GB18030 for UTF-8 with many symbols.
    with suppress(UnicodeDecodeError):
        codecs.utf_8_decode(start)
        return "utf-8-sig" if start.startswith(codecs.BOM_UTF8) else "utf-8"
    end = start.rfind(b"\n") + 1
    whole_lines = start[: end + end % 2] or start  # a newline of UTF-16 has two bytes
    best = charset_normalizer.from_bytes(whole_lines, cp_isolation=_LOG_ENCODINGS).best()
    return best.encoding if best else "utf-8"


def read_text(path: Path, bytes_max: int = FILE_BYTES_MAX) -> str:
    """Return the text of a file, with newlines at the ends of its lines.

    Raises:
        InputError: it cannot be read, is larger than `bytes_max`, or is compressed.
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
    return decode(bytes(content)).replace("\r\n", "\n").replace("\r", "\n")


def on_one_line(text: str) -> str:
    """Return text with escapes in place of line breaks and other control characters."""
    return _CONTROL.sub(lambda char: repr(char[0])[1:-1], text)
