"""Read tables as people and spreadsheets save them. Standard library only: the SDK reads them."""

import csv
import io
import re
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple

from outrider.base.errors import InputError

#: Rows that may be above the header of a table: a title, a date, Excel's `sep=;`.
TITLE_ROWS_MAX: Final = 6
#: A name in a header is more likely to contain a comma than one of those before it.
_DELIMITERS: Final = "\t;,|"
_SNIFFED_CHARACTERS_MAX: Final = 1000
#: An empty row, a rule, or a fence of Markdown.
_DECORATION: Final = re.compile(r"^(?:[-=_,;|\t ]++|```\w*)(?=\r?$)", re.MULTILINE)
#: Decimal mark -> a number whose thousands are separated.
_GROUPED: Final = {
    ".": re.compile(r"[+-]?[1-9]\d{0,2}(?:[,\s'’]\d{3})+(?:\.\d*)?"),
    ",": re.compile(r"[+-]?[1-9]\d{0,2}(?:[.\s'’]\d{3})+(?:,\d*)?"),
}
_AMBIGUOUS: Final = re.compile(r"[+-]?[1-9]\d{0,2}([.,])\d{3}")


class Row(NamedTuple):
    """A row of a table: the number of its last line, and its cells."""

    line: int
    cells: list[str]

    def cell(self, column: int) -> str:
        """Return a cell; empty if the row ends before it."""
        return self.cells[column] if column < len(self.cells) else ""


@lru_cache(maxsize=8)
def delimiter_of(header: str) -> str | None:
    """Return what separates the columns of a header; None: no delimiter does."""
    sniffer = csv.Sniffer()
    sniffer.preferred = list(_DELIMITERS)
    try:
        return sniffer.sniff(header[:_SNIFFED_CHARACTERS_MAX], _DELIMITERS).delimiter
    except csv.Error:
        return None


def read_table(
    text: str, is_header: Callable[[list[str]], bool], file: str
) -> tuple[Row, Iterator[Row]] | None:
    """Return the header and the rows of a table; None: `is_header` accepts none of its first lines.

    Titles, empty rows and repetitions of the header are left out. The iterator raises InputError
    at a row that is not CSV.
    """
    lines = enumerate(io.StringIO(_DECORATION.sub("", text), newline=None), 1)
    for number, line in islice((pair for pair in lines if pair[1].strip()), TITLE_ROWS_MAX + 1):
        if (delimiter := delimiter_of(line)) is None:
            continue
        try:
            header = next(_rows(iter([line]), delimiter, number - 1, file), Row(number, []))
        except InputError:
            continue
        if is_header(header.cells):
            rows = _rows((line for _, line in lines), delimiter, number, file)
            return header, (row for row in rows if row.cells != header.cells)
    return None


def _rows(lines: Iterator[str], delimiter: str, lines_above: int, file: str) -> Iterator[Row]:
    # Slurm's tools separate by bars and quote nothing: a job's name may begin with a quote.
    quoting: Final = csv.QUOTE_NONE if delimiter == "|" else csv.QUOTE_MINIMAL
    reader = csv.reader(
        lines, delimiter=delimiter, quoting=quoting, skipinitialspace=True, strict=True
    )
    try:
        for row in reader:
            if any(cells := [cell.strip().strip('"') for cell in row]):
                yield Row(lines_above + reader.line_num, cells)
    except csv.Error as error:
        line = lines_above + reader.line_num
        raise InputError(f"is not CSV: {error}", file=file, line=line) from None


def is_number(cell: str) -> bool:
    """Return whether a cell is a number with either decimal mark."""
    return any(_number(cell, mark) is not None for mark in ".,")


def read_numbers(
    rows: Sequence[Row], column: int, file: str, *, are_counts: bool = False
) -> list[float | None]:
    """Return the numbers of a column; None for a cell that is not one.

    `1,200` and `1.200` have two readings. Cells that have only one, such as `0,5`, decide. Without
    any, the mark is a decimal mark, unless the numbers `are_counts`.

    Raises:
        InputError: nothing decides, and a whole number such as `987` suggests the other reading.
    """
    numbers: list[float | None] = []
    marks = set()
    ambiguous = []
    cells = [row.cell(column) for row in rows]
    for at, cell in enumerate(cells):
        with_point, with_comma = _number(cell, "."), _number(cell, ",")
        numbers.append(with_comma if with_point is None else with_point)
        if (with_point is None) != (with_comma is None):
            marks.add("," if with_point is None else ".")
        elif found := _AMBIGUOUS.fullmatch(cell):
            ambiguous.append((at, found[1]))
    has_hundreds = any(len(cell) == 3 and cell.isdigit() for cell in cells)
    for at, own_mark in ambiguous:
        cell = cells[at]
        if len(marks) == 1:
            [mark] = marks
        elif are_counts:
            mark = ".,".replace(own_mark, "")
        elif has_hundreds:
            whole = cell.replace(own_mark, "")
            reason = f"{cell!r} may be {whole} or a fraction: write {whole} or {cell}0"
            raise InputError(reason, file=file, line=rows[at].line)
        else:
            mark = own_mark
        numbers[at] = _number(cell, mark)
    return numbers


def _number(cell: str, mark: str) -> float | None:
    cell = cell.replace("\N{MINUS SIGN}", "-")
    if _GROUPED[mark].fullmatch(cell):
        cell = re.sub(rf"[^-\d{mark}]", "", cell)
    elif mark == "," and "." in cell:
        return None
    try:
        return float(cell.replace(mark, "."))
    except ValueError:
        return None
