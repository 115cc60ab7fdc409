"""Output for people: tables fit the terminal without losing text, and a pipe gets whole lines."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from rich.console import Console, Group, RenderableType
from rich.progress import Progress, ProgressColumn
from rich.table import Table

from outrider.base.command_line.escapes import visible_output

#: Width where the output is not a terminal: no line is wrapped, so that grep finds all of it.
PIPE_WIDTH: Final = 10_000
#: Narrowest column into which prose is wrapped.
PROSE_WIDTH: Final = 16


class Terminal(Console):
    """Standard output."""

    def __init__(self) -> None:
        super().__init__()
        if not self.is_terminal:
            self.width = PIPE_WIDTH

    def print(self, *objects: Any, **options: Any) -> None:
        """Print as rich does, which would cut the cells of a wide table."""
        fitted = (
            self._fit(renderable) if isinstance(renderable, Table) else renderable
            for renderable in objects
        )
        super().print(*fitted, **options)

    def _fit(self, table: Table) -> RenderableType:
        """Wrap a table between words; if that is not enough, make each row a list of fields."""
        unlimited = self.options.update_width(PIPE_WIDTH)
        excess = self.measure(table, options=unlimited).maximum - self.width
        if excess <= 0:
            return table
        widths = []
        narrowest = []
        for column in table.columns:
            size = self.measure(Group(column.header, *column.cells), options=unlimited)
            widths.append(size.maximum)
            least = min(size.maximum, max(size.minimum, PROSE_WIDTH))
            narrowest.append(size.maximum if column.no_wrap else least)
        if sum(widths) - sum(narrowest) < excess:
            return _as_records(table)
        for _ in range(excess):
            widths[max(range(len(widths)), key=lambda at: widths[at] - narrowest[at])] -= 1
        for column, width in zip(table.columns, widths, strict=True):
            column.width = width
            column.overflow = "fold"
        return table


@contextmanager
def progress_bar(*columns: ProgressColumn, disable: bool = False) -> Iterator[Progress]:
    """Show a bar on standard error. It may move the cursor; what is printed meanwhile may not."""
    console = Console(file=getattr(sys.stderr, "unescaped", sys.stderr))
    bar = Progress(
        *columns, console=console, transient=True, redirect_stdout=False, disable=disable
    )
    with bar, visible_output():
        yield bar


def _as_records(table: Table) -> Table:
    records = Table(title=table.title, caption=table.caption, box=None, show_header=False)
    records.add_column(style="bold", overflow="fold")
    records.add_column(overflow="fold")
    for row in zip(*(column.cells for column in table.columns), strict=True):
        for column, cell in zip(table.columns, row, strict=True):
            if cell:
                records.add_row(column.header, cell)
        records.add_row()
    return records
