"""Analyze saved responses of Prometheus's HTTP API (kind `query_range`); replay every sample."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from statistics import median
from typing import Final

import msgspec

from detectors.inspect.context import Context
from detectors.inspect.file_batch import FileBatch
from detectors.inspect.history.episodes import NodeHistory
from detectors.inspect.history.records import History, HistoryGap
from detectors.inspect.input.sources import Source
from detectors.prometheus.answers import QueryResponse, QueryResult, ResultSeries
from detectors.prometheus.channels import GPU_FORMS, Form, channel_of
from detectors.prometheus.client import one_line
from detectors.prometheus.exporter_gaps import EXPORTED_KINDS, KINDS_OF, holes
from detectors.prometheus.labels import normalized
from detectors.prometheus.name_conflicts import LOOKBACK_SECONDS, name_conflict
from detectors.prometheus.node_names import NodeNames
from detectors.prometheus.node_signals import NodeSignals
from detectors.prometheus.survey import PROBE_SECONDS, probe_times
from outrider.base.errors import InputError
from outrider.base.plurals import counted
from outrider.catalogue.codes import CodeBook
from outrider.model.fleet import Node
from outrider.protocol.wire import UNREADABLE

#: A longer step of a query leaves out the scrapes of any usual interval, seconds.
STEP_SECONDS_MAX: Final = 120.0
NAMES_SHOWN: Final = 5
#: Decoded, a file takes about ten times its size.
FILE_BYTES_MAX: Final = 256 << 20
#: 2200 as a Unix time; a later one is in milliseconds, or damaged.
_T_MAX: Final = 7.3e9


def analyze(sources: Sequence[Source], context: Context) -> FileBatch:
    """Return the incidents of saved answers that come with files of other kinds."""
    history = read_files(sources, context, ())
    for text in [*history.notes, *(f"Not read: {reason}" for reason in history.unread)]:
        sources[0].note(text)
    for is_blind, text in history.coverage().gap_lines():
        if is_blind:
            sources[0].note(text)
    return FileBatch("query_range", sources, [past.finding() for past in history.incidents])


def read_files(sources: Sequence[Source], context: Context, fleet: Iterable[Node]) -> History:
    """Return what the answers hold together.

    Raises:
        InputError: a file is no such answer, or none has a series that the rules use.
    """
    name = sources[0].name if len(sources) == 1 else f"{len(sources)} files"
    history = History(name, 0.0, 0.0)
    everything = [series for source in sources for series in _series(source, history)]
    is_partial = bool(history.unread)
    names = NodeNames(fleet)
    known = []
    identifying = []
    unknown: Counter[str] = Counter()
    for series in everything:
        metric = series.metric.get("__name__", "")
        labels = normalized(series.metric)
        channel = channel_of(labels["__name__"], labels)
        if channel is None:
            unknown[one_line(metric) or "results without a name"] += len(series.values)
            continue
        known.append(series)
        if channel.form in GPU_FORMS or channel.form is Form.NAME:
            identifying.append((series, channel.form in GPU_FORMS))
    if not everything:
        raise InputError("holds no series: the store had none for that query and time", file=name)
    if len(known) == sum(not has_gpus for _, has_gpus in identifying):
        why = "has no series that Outrider knows: save a metric by its name, without a function"
        raise InputError(why, file=name)
    if unknown:
        shown = ", ".join(sorted(unknown)[:NAMES_SHOWN]) + " .." * (len(unknown) > NAMES_SHOWN)
        history.notes.append(f"No rule reads {counted(unknown.total(), 'sample')}: {shown}.")
    history.start = min(series.values[0][0] for series in known)
    history.end = max(series.values[-1][0] for series in known)
    steps = (min((b[0] - a[0] for a, b in pairwise(x.values)), default=0.0) for x in known)
    if (step := median(steps)) > STEP_SECONDS_MAX:
        history.notes.append(f"Samples lie {step:,.0f} s apart: shorter faults may be missing.")
    probes = probe_times(history.start, history.end, 2 * (PROBE_SECONDS + LOOKBACK_SECONDS))
    for series, has_gpus in identifying:
        names.learn(series.metric, has_gpus=has_gpus, probes=_sampled_at(series, probes))
    codes = CodeBook(context.overrides)
    for node, own in sorted(names.split(known).items()):
        signals = NodeSignals(node)
        found = NodeHistory(node, context, codes)
        if reason := name_conflict(own, is_raw=False):
            gaps = [HistoryGap(node, history.start, history.end, EXPORTED_KINDS, reason)]
        else:
            found.add(signals.read(own, is_partial=is_partial))
            gaps = [
                HistoryGap(node, *hole, kinds)
                for exporter, kinds in KINDS_OF.items()
                if (times := signals.scrapes.get(exporter))
                for hole in holes(sorted(times), history.start, history.end, from_samples=True)
            ]
        history.add_node(signals, found.finish(), gaps)
    if not history.samples:
        raise InputError(history.why_no_data("holds no samples"), file=name)
    history.notes += names.notes(history.gpus)
    return history


def _sampled_at(series: ResultSeries, probes: list[float]) -> Iterator[float]:
    """Yield the probes shortly before which a series has a sample."""
    for t in probes:
        at = bisect_right(series.values, t, key=lambda sample: sample[0])
        if at and t - series.values[at - 1][0] <= PROBE_SECONDS:
            yield t


def _series(source: Source, history: History) -> Iterator[ResultSeries]:
    try:
        text = source.read(FILE_BYTES_MAX)
        answer = msgspec.json.decode(text, type=QueryResponse[QueryResult])
    except UNREADABLE as error:
        why = f"is not a whole answer of query_range: {one_line(str(error))}"
        raise InputError(why, file=source.name) from None
    if answer.status != "success" or answer.data is None:
        raise InputError(f"holds a failed query: {one_line(answer.error)}", file=source.name)
    for warning in answer.omissions():
        history.unread.append(f"what {source.name} lacks; it warns: {one_line(warning)}")
    for series in answer.data.result or ():
        series.values = sorted(series.values if series.value is None else [series.value])
        if not series.values:
            continue
        if not 0 <= series.values[0][0] <= series.values[-1][0] < _T_MAX:
            raise InputError("has times that are not seconds since 1970", file=source.name)
        yield series
