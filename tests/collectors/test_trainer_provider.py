"""Trainers without the SDK and cloud providers' notices, with small servers and files."""

import http.server
import json
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from collectors.provider import Provider
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    CollectorError,
    NotSupported,
    Readings,
)
from collectors.trainer import (
    BadRecordError,
    EventFolder,
    Trainer,
    metric_of,
    parse_event,
    split_records,
)
from outrider.config.collectors import CollectorsSection


def make_context(folder: Path, **fields: Any) -> CollectorContext:
    return CollectorContext(
        node="n1", boot="b", state_dir=str(folder), section=CollectorsSection(**fields)
    )


class Pages:
    """Serves fixed texts by path, else 404. `headers` are those of the last request."""

    def __init__(self) -> None:
        self.texts: dict[str, str] = {}
        self.headers: dict[str, str] = {}
        pages = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                pages.headers = dict(self.headers)
                text = pages.texts.get(self.path)
                self.send_response(200 if text is not None else 404)
                self.send_header("Content-Length", str(len(text or "")))
                self.end_headers()
                self.wfile.write((text or "").encode())

            do_PUT = do_GET

            def log_message(self, *_: Any) -> None:
                pass

        self._server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        threading.Thread(
            target=lambda: self._server.serve_forever(poll_interval=0.02), daemon=True
        ).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@pytest.fixture
def pages(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pages]:
    for module in ("provider", "trainer"):
        monkeypatch.setattr(f"collectors.{module}.FETCH_SECONDS", 120.0)
    monkeypatch.setattr(time, "time", lambda: 1_800_000_000.0)
    made = Pages()
    yield made
    made.close()


def varint(number: int) -> bytes:
    out = b""
    while number > 0x7F:
        out = out + bytes([number & 0x7F | 0x80])
        number = number >> 7
    return out + bytes([number])


def scalar(step: int, tag: str, value: float, *, tensor: bool = False) -> bytes:
    """Encode one event with one scalar, as in `event.proto`."""
    packed = struct.pack("<f", value)
    body = b"\x0a" + varint(len(tag)) + tag.encode()
    if tensor:
        inner = b"\x08\x01" + b"\x2a" + varint(4) + packed
        body += b"\x42" + varint(len(inner)) + inner
    else:
        body += b"\x15" + packed
    summary = b"\x0a" + varint(len(body)) + body
    return (
        b"\x09"
        + struct.pack("<d", 1.0)
        + b"\x10"
        + varint(step)
        + b"\x2a"
        + varint(len(summary))
        + summary
    )


def record(event: bytes) -> bytes:
    return struct.pack("<QI", len(event), 0) + event + b"\0\0\0\0"


@pytest.mark.parametrize("tensor", [False, True], ids=["simple value", "tensor"])
def test_parses_scalars(tensor: bool) -> None:
    (found,) = parse_event(scalar(300, "train/loss", 2.5, tensor=tensor))
    assert found == (300, "train/loss", 2.5)


def test_keeps_partial_records_and_rejects_impossible_lengths() -> None:
    blob = record(scalar(1, "loss", 1.0)) + record(scalar(2, "loss", 0.5))
    records, taken = split_records(blob[:-3])
    assert len(records) == 1 and taken == len(record(scalar(1, "loss", 1.0)))
    with pytest.raises(BadRecordError):
        split_records(b"\xff" * 100)
    for cut in range(len(blob)):
        parse_event(scalar(1, "loss", 1.0)[:cut])


def test_follows_folder_from_its_end_and_reports_newest_step(tmp_path: Path) -> None:
    path = tmp_path / "events.out.tfevents.1.host"
    path.write_bytes(record(scalar(1, "loss", 3.0)))
    trainer = Trainer(
        make_context(tmp_path, tensorboard_dir=str(tmp_path), train_job="j1"), CallTracker()
    )
    assert trainer.supported() is None
    first = trainer.read(0.0)
    assert isinstance(first, Readings) and first.signals == []
    with open(path, "ab") as file:
        file.write(
            record(scalar(2, "train/loss", 2.0))
            + record(scalar(3, "train/loss", 1.5))
            + record(scalar(3, "lr", 0.5))
        )
    second = trainer.read(2.0)
    assert isinstance(second, Readings)
    (signal,) = second.signals
    assert (signal.kind, signal.value, signal.job, signal.data) == (
        "step",
        3,
        "j1",
        {"loss": 1.5, "lr": 0.5},
    )


def test_damaged_event_file_is_an_error(tmp_path: Path) -> None:
    folder = EventFolder(tmp_path)
    assert folder.scalars() == []
    (tmp_path / "events.out.tfevents.2").write_bytes(b"\xff" * 100)
    with pytest.raises(BadRecordError):
        folder.scalars()


@pytest.mark.parametrize(
    ("name", "figure"),
    [
        ("megatron_train_loss", "loss"),
        ("app:global_step", "step"),
        ("train_step_total", "step"),
        ("node_load1", None),
        ("closs", None),
    ],
)
def test_recognizes_figures_by_the_end_of_their_name(name: str, figure: str | None) -> None:
    assert metric_of(name) == figure


def test_reads_a_trainers_metrics_page(pages: Pages, tmp_path: Path) -> None:
    pages.texts["/metrics"] = "# HELP x\ntrain_step 12\ntrain_loss 1.25\nbroken{ 1\nother 5\n"
    trainer = Trainer(
        make_context(tmp_path, train_page_url=pages.url + "/metrics", train_job="j2"), CallTracker()
    )
    outcome = trainer.read(0.0)
    assert isinstance(outcome, Readings)
    assert [(s.value, s.job, s.data) for s in outcome.signals] == [(12, "j2", {"loss": 1.25})]
    again = trainer.read(2.0)
    assert isinstance(again, Readings) and again.signals == []
    pages.texts["/metrics"] = "train_step 13\ntrain_loss NaN\ngrad_norm +Inf\nlr N/A\n"
    spoilt = trainer.read(3.0)
    assert (
        isinstance(spoilt, Readings)
        and repr(spoilt.signals[0].data) == "{'loss': nan, 'grad_norm': inf}"
    )
    for text in ("other 5\n", "train_step NaN\ntrain_loss 1\n"):
        pages.texts["/metrics"] = text
        with pytest.raises(CollectorError, match="no metric on the page is a step"):
            trainer.read(4.0)
    trainer.close()


def aws(pages: Pages) -> None:
    stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 90))
    pages.texts["/latest/meta-data/spot/instance-action"] = (
        f'{{"action": "terminate", "time": "{stamp}"}}'
    )


def gcp(pages: Pages) -> None:
    pages.texts["/computeMetadata/v1/instance/preempted"] = "TRUE"


AZURE_NAME = "/metadata/instance/compute/name?api-version=2021-02-01&format=text"


def azure(pages: Pages, *named: list[str]) -> None:
    """Announce one event for each list of VMs, by default for this one."""
    pages.texts[AZURE_NAME] = "gpus_1"
    stamp = time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(time.time() + 40))
    events = [
        {"EventType": "Preempt", "NotBefore": stamp, "Resources": names}
        for names in named or [["gpus_1"]]
    ]
    pages.texts["/metadata/scheduledevents?api-version=2020-07-01"] = json.dumps({"Events": events})


@pytest.mark.parametrize(
    ("named", "notices"),
    [
        ([["gpus_17"]], 0),
        ([["gpus", "n1", "other_gpus_1"], []], 0),
        ([["gpus_2"], ["gpus_0", "GPUs_1"]], 1),
    ],
)
def test_azure_events_count_only_for_the_vms_that_they_name(
    pages: Pages, tmp_path: Path, named: list[list[str]], notices: int
) -> None:
    azure(pages, *named)
    collector = Provider(
        make_context(tmp_path, provider="azure", provider_url=pages.url), CallTracker()
    )
    outcome = collector.read(0.0)
    collector.close()
    assert isinstance(outcome, Readings) and len(outcome.signals) == notices


def test_an_azure_event_is_an_error_while_the_name_of_the_vm_is_unknown(
    pages: Pages, tmp_path: Path
) -> None:
    azure(pages)
    del pages.texts[AZURE_NAME]
    collector = Provider(
        make_context(tmp_path, provider="azure", provider_url=pages.url), CallTracker()
    )
    with pytest.raises(CollectorError, match="name of this VM"):
        collector.read(0.0)
    collector.close()


@pytest.mark.parametrize(
    ("provider", "announce", "event", "seconds"),
    [
        ("aws", aws, "spot terminate", 90),
        ("gcp", gcp, "preempted", 30),
        ("azure", azure, "preempt", 40),
    ],
)
def test_reports_notice_once_with_remaining_seconds(
    pages: Pages,
    tmp_path: Path,
    provider: str,
    announce: Callable[[Pages], None],
    event: str,
    seconds: float,
) -> None:
    pages.texts["/latest/api/token"] = "secret"
    collector = Provider(
        make_context(tmp_path, provider=provider, provider_url=pages.url), CallTracker()
    )
    quiet = collector.read(0.0)
    assert isinstance(quiet, Readings) and quiet.signals == []
    announce(pages)
    outcome = collector.read(5.0)
    assert isinstance(outcome, Readings)
    (signal,) = outcome.signals
    assert (signal.kind, signal.data["event"]) == ("reclaim", event)
    assert signal.value == seconds
    again = collector.read(10.0)
    assert isinstance(again, Readings) and again.signals == []
    collector.close()


def test_invalid_metadata_answer_is_an_error(pages: Pages, tmp_path: Path) -> None:
    pages.texts["/metadata/scheduledevents?api-version=2020-07-01"] = "<html>"
    collector = Provider(
        make_context(tmp_path, provider="azure", provider_url=pages.url), CallTracker()
    )
    with pytest.raises(CollectorError, match="not JSON"):
        collector.read(0.0)
    collector.close()


def test_not_supported_by_default(tmp_path: Path) -> None:
    assert isinstance(Provider(make_context(tmp_path), CallTracker()).supported(), NotSupported)
    assert isinstance(Trainer(make_context(tmp_path), CallTracker()).supported(), NotSupported)


def scheduled(hours: float, state: str = "active") -> str:
    stamp = time.strftime("%d %b %Y %H:%M:%S GMT", time.gmtime(time.time() + hours * 3600))
    return json.dumps([{"Code": "system-reboot", "NotBefore": stamp, "State": state}])


@pytest.mark.parametrize(
    ("provider", "answer", "events"),
    [
        ("gcp", lambda: "MIGRATE_ON_HOST_MAINTENANCE", []),
        ("gcp", lambda: "TERMINATE_ON_HOST_MAINTENANCE", ["terminate_on_host_maintenance"]),
        ("aws", lambda: scheduled(0.9), ["system-reboot"]),
        ("aws", lambda: scheduled(240), []),
        ("aws", lambda: scheduled(-1, "completed"), []),
    ],
)
def test_maintenance_counts_if_it_ends_the_vm_soon(pages, tmp_path, provider, answer, events):
    pages.texts["/latest/api/token"] = "secret"
    pages.texts["/latest/meta-data/events/maintenance/scheduled"] = answer()
    pages.texts["/computeMetadata/v1/instance/maintenance-event"] = answer()
    context = make_context(tmp_path, provider=provider, provider_url=pages.url)
    collector = Provider(context, CallTracker())
    signals = collector.read(0.0).signals
    collector.close()
    assert [signal.data["event"] for signal in signals] == events
    assert all(2000 < signal.value <= 3600 for signal in signals)
