"""An entry with the name of an earlier one would replace it without notice."""

import tomllib
from collections import Counter
from pathlib import Path

from outrider.catalogue import message_book


def test_no_two_files_have_an_entry_of_one_name() -> None:
    files = Path(message_book.__file__).with_name("messages").glob("*.toml")
    names = Counter(name for file in files for name in tomllib.loads(file.read_text("utf-8")))
    assert [name for name, count in names.items() if count > 1] == []
