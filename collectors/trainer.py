"""Read the steps of trainers without the SDK from a Prometheus endpoint or a TensorBoard folder.

Faults: `job.hang`, `job.loss_*`; for a job that is declared synchronous, a step is also a sign of
life of every node. Cost: one scrape, or the new bytes of one file, every 2 s. Privileges: to read
them. The collector `logs` reads text and JSON logs. Source: the metric names that trainers use;
TensorFlow's record format (`tensorflow/core/lib/io/record_writer.h`: length, checksum, data,
checksum); `event.proto` and `summary.proto`.
"""

import math
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import ClassVar, NamedTuple

from collectors.runtime.files import list_folder
from collectors.runtime.http_fetcher import HttpFetcher
from collectors.runtime.types import (
    CallTracker,
    Collector,
    CollectorContext,
    CollectorError,
    NotSupported,
    Outcome,
    Readings,
)
from outrider.base.system.safe_paths import open_users_file
from outrider.config.collectors import CollectorsSection
from outrider.parsers.scrapes.exposition import BadSampleError, ExpositionReader
from outrider.signals import Signal

READ_SECONDS = 2.0
FETCH_SECONDS = 4.0
BLOCK_BYTES = 1 << 20
#: Endings of metric names and tags that mean the step or a training metric; the first match counts.
_NAMES = {
    "step": ("train_step", "global_step", "training_step", "iteration", "step"),
    "loss": ("train_loss", "train/loss", "training_loss", "lm loss", "loss"),
    "grad_norm": ("grad_norm", "grad-norm", "gradient_norm"),
    "lr": ("learning_rate", "learning-rate", "lr"),
    "tokens": ("consumed_tokens", "tokens_total", "tokens"),
}

_RECORD_HEADER = struct.Struct("<QI")
#: A record of scalars has some 100 bytes; images and graphs are longer and skipped.
RECORD_BYTES_MAX = 16 << 20
#: Wire types of protocol buffers.
_VARINT = 0
_FIXED64 = 1
_BYTES = 2
_FIXED32 = 5


class StepScalar(NamedTuple):
    """One scalar of one step."""

    step: int
    tag: str
    value: float


class BadRecordError(ValueError):
    """The file is not an event file or is damaged; the rest of it cannot be read."""


def split_records(chunk: bytes) -> tuple[list[bytes], int]:
    """Return the complete records at the beginning of `chunk`, and their length in bytes.

    Checksums are not verified: an incomplete record is recognized by its length.

    Raises:
        BadRecordError: a length is impossible.
    """
    records = []
    offset = 0
    while offset + _RECORD_HEADER.size <= len(chunk):
        size, _ = _RECORD_HEADER.unpack_from(chunk, offset)
        if size > RECORD_BYTES_MAX:
            raise BadRecordError("a record is longer than any of TensorBoard's")
        end = offset + _RECORD_HEADER.size + size + 4
        if end > len(chunk):
            break
        records.append(chunk[offset + _RECORD_HEADER.size : end - 4])
        offset = end
    return records, offset


def parse_event(record: bytes) -> list[StepScalar]:
    """Return the scalars of an event; empty if it has none or is invalid."""
    step = 0
    found = []
    try:
        for number, value in _fields(record):
            if number == 2 and isinstance(value, int):
                step = value
            elif number == 5 and isinstance(value, bytes):
                for inner, body in _fields(value):
                    if inner == 1 and isinstance(body, bytes) and (pair := _parse_value(body)):
                        found.append(pair)
    except IndexError, struct.error, ValueError:
        return []
    return [StepScalar(step, tag, number) for tag, number in found]


def _parse_value(body: bytes) -> tuple[str, float] | None:
    """Return tag and value of a Summary.Value.

    The value is a `simple_value` or, from newer writers, a tensor of one float.
    """
    tag = ""
    number = None
    for field, value in _fields(body):
        if field == 1 and isinstance(value, bytes):
            tag = value.decode("utf-8", "replace")[:200]
        elif field == 2 and isinstance(value, bytes) and len(value) == 4:
            number = struct.unpack("<f", value)[0]
        elif field == 8 and isinstance(value, bytes):
            number = _parse_tensor(value)
    return (tag, number) if tag and number is not None else None


def _parse_tensor(body: bytes) -> float | None:
    for field, value in _fields(body):
        # Field 4: tensor_content; 5: float_val.
        if field in (4, 5) and isinstance(value, bytes) and len(value) == 4:
            return float(struct.unpack("<f", value)[0])
    return None


def _fields(body: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Yield number and value of each field of a message; fixed-size values as bytes."""
    offset = 0
    while offset < len(body):
        key, offset = _read_varint(body, offset)
        wire_type = key & 7
        number = key >> 3
        if wire_type == _VARINT:
            value, offset = _read_varint(body, offset)
            yield number, value
            continue
        if wire_type == _BYTES:
            size, offset = _read_varint(body, offset)
        elif wire_type in (_FIXED64, _FIXED32):
            size = 8 if wire_type == _FIXED64 else 4
        else:
            raise ValueError("an unsupported wire type")
        if offset + size > len(body):
            raise ValueError("a truncated field")
        yield number, body[offset : offset + size]
        offset += size


def _read_varint(body: bytes, offset: int) -> tuple[int, int]:
    value = 0
    shift = 0
    while True:
        byte = body[offset]
        offset += 1
        value |= (byte & 0x7F) << shift
        if not byte & 0x80:
            return value, offset
        shift += 7
        if shift > 63:
            raise ValueError("a varint is too long")


def metric_of(name: str) -> str | None:
    """Return which quantity (`step`, `loss`, ..) a metric or tag is, or None."""
    low = name.lower().removesuffix("_total")
    for metric, endings in _NAMES.items():
        for ending in endings:
            if low == ending or low.endswith(tuple(separator + ending for separator in "/_-:")):
                return metric
    return None


class EventFolder:
    """The newest event file of a folder. One that exists at the start is read from its end."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path: Path | None = None
        self._offset = 0
        self._first = True

    def scalars(self) -> list[StepScalar]:
        """Return new scalars. Raises BadRecordError, OSError."""
        files = [self._folder / name for name in list_folder(self._folder) if "tfevents" in name]
        if not files:
            self._first = False
            return []
        newest = max(files, key=lambda path: (path.stat().st_mtime_ns, path.name))
        if newest != self._path:
            self._path = newest
            self._offset = newest.stat().st_size if self._first else 0
        self._first = False
        with open(open_users_file(newest), "rb") as file:
            if os.fstat(file.fileno()).st_size < self._offset:
                self._offset = 0
            file.seek(self._offset)
            records, size = split_records(file.read(BLOCK_BYTES))
        self._offset += size
        return [scalar for record in records for scalar in parse_event(record)]


class Trainer(Collector):
    """Collector `trainer`."""

    name: ClassVar[str] = "trainer"
    group: ClassVar[str] = "files"
    interval_seconds: ClassVar[float] = READ_SECONDS

    def __init__(self, context: CollectorContext, track_call: CallTracker) -> None:
        super().__init__(context, track_call)
        self._fetcher = HttpFetcher(FETCH_SECONDS)
        # In OpenMetrics NaN is a value, not a mark for missing data.
        self._reader = ExpositionReader(convert=float)
        folder = context.section.tensorboard_dir
        self._folder = EventFolder(Path(folder)) if folder else None
        self._step = -1

    @classmethod
    def configured(cls, section: CollectorsSection) -> NotSupported | None:
        if section.train_page_url or section.tensorboard_dir:
            return None
        return NotSupported("[collectors] train_page_url and tensorboard_dir are not set")

    def close(self) -> None:
        self._fetcher.close()

    def read(self, now: float) -> Outcome:
        signals = []
        if self._folder is not None:
            self.track_call("TensorBoard folder")
            signals += self._read_folder(self._folder, now)
        if self.context.section.train_page_url:
            self.track_call("trainer's page")
            signals += self._read_scrape(now)
        return Readings(signals=signals)

    def _read_folder(self, folder: EventFolder, now: float) -> list[Signal]:
        try:
            scalars = folder.scalars()
        except (BadRecordError, OSError) as error:
            raise CollectorError(f"{self.context.section.tensorboard_dir}: {error}") from None
        steps: dict[int, dict[str, float]] = {}
        for scalar in scalars:
            metric = metric_of(scalar.tag)
            if metric is not None and metric != "step":
                steps.setdefault(scalar.step, {}).setdefault(metric, scalar.value)
        if not steps:
            return []
        newest = max(steps)
        return self._step_signals(newest, steps[newest], now)

    def _read_scrape(self, now: float) -> list[Signal]:
        url = self.context.section.train_page_url
        metrics: dict[str, float] = {}
        for line in (self._fetcher.get(url) or "").splitlines():
            try:
                sample = self._reader.feed(line)
            except BadSampleError:
                continue
            if sample is not None and sample.value is not None:
                metric = metric_of(sample.name)
                if metric:
                    metrics.setdefault(metric, sample.value)
        step = metrics.pop("step", None)
        if step is None or not math.isfinite(step):
            raise CollectorError(f"{url}: no metric on the page is a step")
        return self._step_signals(int(step), metrics, now)

    def _step_signals(self, step: int, metrics: dict[str, float], now: float) -> list[Signal]:
        if step == self._step:
            return []
        self._step = step
        job = self.context.section.train_job or None
        return [self.signal(now, "step", step, job=job, data=metrics)]
