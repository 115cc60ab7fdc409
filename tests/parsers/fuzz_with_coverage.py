"""Fuzz the parsers with coverage guidance.

    python tests/parsers/fuzz_with_coverage.py -max_total_time=600

Needs the package atheris beside this project, in a separate environment: it has wheels for few
interpreters. Stops at the first crash, at an input that takes more than ten seconds, and when
memory exceeds 512 MB (`-timeout` and `-rss_limit_mb` change that).
"""

import sys

import atheris

with atheris.instrument_imports(include=["outrider.parsers", "detectors.inspect"]):
    from detectors.inspect.context import Context
    from detectors.inspect.findings import EvidenceLine
    from detectors.inspect.scrapes.series_table import SeriesTable
    from detectors.inspect.signal_replay import Recording
    from outrider.parsers.kernel.kernel_log import KernelLog, relevant_lines
    from outrider.parsers.scrapes.exposition import BadSampleError, ExpositionReader

CONTEXT = Context(node="n1")
LINES_MAX = 40


def one_input(data: bytes) -> None:
    """Parse the bytes as a kernel log and as a metrics page, and analyse the results."""
    text = data.decode("utf-8", "replace")
    log = KernelLog(bare=True, user_records=True)
    recording = Recording(["n1"], CONTEXT)
    for number, line in list(relevant_lines(data, 1))[:LINES_MAX]:
        if (signal := log.feed(line)) is not None:
            recording.add(signal, EvidenceLine(line=number, text=line))
    for finding in recording.findings():
        finding.to_json()
    reader = ExpositionReader()
    table = SeriesTable(CONTEXT)
    for number, line in enumerate(text.splitlines()[:LINES_MAX], 1):
        try:
            sample = reader.feed(line)
        except BadSampleError:
            continue
        if sample is not None:
            table.add(sample, reader.t, number, line, None)


if __name__ == "__main__":
    atheris.Setup(
        [sys.argv[0], "-timeout=10", "-rss_limit_mb=512", "-max_len=4096", *sys.argv[1:]], one_input
    )
    atheris.Fuzz()
