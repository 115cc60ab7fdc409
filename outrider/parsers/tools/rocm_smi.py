"""Read the temperatures and error counts in the output of rocm-smi: its table, lists, JSON and CSV.

Source: rocm_smi_lib, `python_smi_tools/rocm_smi.py`.
"""

import csv
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from outrider.base.system.nesting import (
    load_json_at,
)

_LINE_CHARS_MAX: Final = 400
#: A row of the concise table. A GPU that does not answer has `N/A` for its temperature.
_ROW: Final = re.compile(r"(\d{1,3}) (?=.*(?:%|N/A))(?:.*? ?(?<![\d.])(\d{1,3}\.\d)(?:c|°C) )?.*")
_LISTED: Final = re.compile(r"GPU\[(\d{1,3})\]\s*: ([^:]*):?(.*)")
_CARD: Final = re.compile(r"card(\d{1,3})")
#: Borders, titles and headers.
_FRAME: Final = re.compile(
    r"=.*=|(?:GPU|Device) .*Temp .*|(?:Name )?\(.*\)|AMD (?:Instinct|Radeon) .*|Driver version: .*"
)
_ERROR_WORDS: Final = re.compile(
    r"(?i)error|correctable|replay count|pages info|page address|unable"
)


class RocmReading(NamedTuple):
    """One value of a GPU, and the number of its line."""

    gpu: int
    name: str
    value: str
    line: int

    @property
    def celsius(self) -> int | None:
        """The temperature, if this is one that a working sensor gives; a lost GPU reads 511."""
        whole = re.fullmatch(r"(1?\d?\d)(?:\.\d+)?", self.value)
        return int(whole[1]) or None if whole and self.name.startswith("Temperature") else None

    @property
    def has_errors(self) -> bool:
        """Whether it reports errors."""
        return bool(_ERROR_WORDS.search(self.name)) and self.value.partition(" ")[0] != "0"


def read_rocm_smi(text: str) -> tuple[list[RocmReading], set[int]]:
    """Return the values of all GPUs, and the numbers of the lines that are rocm-smi's."""
    lines = [line.strip() for line in text.split("\n")]
    if '"card' in text and "{" in text:
        return _from_json(text)
    readings = []
    own = set()
    header: list[str] = []
    is_in_table = False
    for number, line in enumerate(lines, 1):
        short = line[:_LINE_CHARS_MAX]
        if line.startswith("device,"):
            header = _cells(line)
        elif header and (card := _CARD.match(line)):
            cells = zip(header, _cells(line), strict=False)
            readings += [RocmReading(int(card[1]), *cell, number) for cell in cells]
        elif listed := _LISTED.fullmatch(short):
            readings.append(RocmReading(int(listed[1]), listed[2], listed[3].strip(), number))
        elif is_in_table and (row := _ROW.fullmatch(short)):
            readings.append(RocmReading(int(row[1]), "Temperature", row[2] or "N/A", number))
        elif _FRAME.fullmatch(short):
            is_in_table = " Temp " in short or (is_in_table and "End of" not in short)
        else:
            continue
        own.add(number)
    return readings, own


def _cells(line: str) -> list[str]:
    return next(csv.reader([line.replace("\r", "")]))


def _from_json(text: str) -> tuple[list[RocmReading], set[int]]:
    start = text.index("{")
    try:
        cards, end = load_json_at(text, start)
    except ValueError:
        return [], set()
    own = range(text.count("\n", 0, start) + 1, text.count("\n", 0, end) + 2)
    readings = [
        reading for name, values in cards.items() for reading in _card_readings(name, values, text)
    ]
    return readings, set(own)


def _card_readings(key: str, values: object, text: str) -> Iterator[RocmReading]:
    if not ((card := _CARD.fullmatch(key)) and isinstance(values, dict)):
        return
    start = text.find(f'"{key}"')
    for name, value in values.items():
        line = text.count("\n", 0, max(start, text.find(f'"{name}"', start))) + 1
        yield RocmReading(int(card[1]), name, str(value), line)
