"""Progress bars for large inputs, shown only on a terminal."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from detectors.inspect.input.sources import Progress, Source

#: An input that is smaller and has fewer files is read before anyone could read a progress bar.
PROGRESS_BYTES_MIN: Final = 32 << 20
PROGRESS_FILES_MIN: Final = 200


def track_opening[File](files: list[File]) -> Iterator[File]:
    """Yield the files, and show how many of them have been opened."""
    if len(files) < PROGRESS_FILES_MIN or not sys.stderr.isatty():
        yield from files
        return
    from outrider.base.command_line.terminal import progress_bar

    with progress_bar() as bar:
        yield from bar.track(files, description="opening")


@contextmanager
def reading_progress(sources: Sequence[Source]) -> Iterator[Progress]:
    """Show how much of the files has been read; yield the callback for their bytes."""
    total_bytes = sum(source.size for source in sources)
    is_short = total_bytes < PROGRESS_BYTES_MIN and len(sources) < PROGRESS_FILES_MIN
    if is_short or not sys.stderr.isatty():
        yield lambda _count: None
        return
    from rich.progress import BarColumn, DownloadColumn, TimeRemainingColumn, TransferSpeedColumn

    from outrider.base.command_line.terminal import progress_bar

    columns = (BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with progress_bar(*columns) as bar:
        task = bar.add_task("reading", total=total_bytes)
        yield lambda count: bar.update(task, advance=count)
