"""The console's HTTP routes: roles, caching, the stream of updates, cross-origin requests."""

import asyncio
import http.client
import json
import re
import urllib.error
import urllib.request
from typing import Any
from urllib.parse import quote

import pytest

from dashboards.console.feed import QUEUE_MAX, Feed
from outrider.model.fleet_change import FleetChange
from outrider.signals import Signal
from testbed.console_site import OPERATOR, VIEWER, ConsoleSite, make_incident


def get(
    url: str, token: str | None = VIEWER, method: str = "GET", **headers: str
) -> tuple[int, dict[str, str], bytes]:
    if token:
        headers["Authorization"] = f"Bearer {token}"
    request = urllib.request.Request(url, headers=headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=60) as answer:
            return answer.status, dict(answer.headers), answer.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, dict(error.headers), error.read()


class Stream:
    """The stream of an open page."""

    def __init__(self, url: str, token: str = VIEWER) -> None:
        host = url.removeprefix("http://")
        self.connection = http.client.HTTPConnection(host, timeout=60)
        self.connection.request(
            "GET", "/console/api/stream", headers={"Authorization": f"Bearer {token}"}
        )
        self.answer = self.connection.getresponse()

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self.answer.close()
        self.connection.close()

    def next(self) -> Any:
        line = self.answer.readline()
        assert self.answer.readline() == b"\n"
        return json.loads(line.removeprefix(b"data: "))


def test_revalidates_page_and_caches_its_files(stage: ConsoleSite) -> None:
    status, head, body = get(f"{stage.urls[0]}/console/", None)
    assert (
        status == 200
        and head["Cache-Control"] == "no-cache"
        and "script-src 'self'" in head["Content-Security-Policy"]
    )
    assert get(f"{stage.urls[0]}/console/", None, **{"If-None-Match": head["ETag"]})[0] == 304
    names = re.findall(rb'(?:src|href)="(static/[^"]+)"', body)
    assert len(names) > 12
    for name in names:
        status, head, _ = get(f"{stage.urls[0]}/console/{name.decode()}", None)
        assert status == 200 and "immutable" in head["Cache-Control"], name
        assert (
            get(
                f"{stage.urls[0]}/console/{name.decode()}", None, **{"If-None-Match": head["ETag"]}
            )[0]
            == 304
        )
    zipped = get(
        f"{stage.urls[0]}/console/{names[-1].decode()}", None, **{"Accept-Encoding": "gzip"}
    )
    assert zipped[1]["Content-Encoding"] == "gzip" and zipped[2][:2] == b"\x1f\x8b"


@pytest.mark.parametrize(
    "path",
    [
        "static/0000000000000000/app.js",
        "static/x/../../pages.py",
        "static/x/%2e%2e/%2e%2e/pages.py",
    ],
)
def test_rejects_files_of_other_builds_and_folders(stage: ConsoleSite, path: str) -> None:
    assert get(f"{stage.urls[0]}/console/{path}", None)[0] == 404


@pytest.mark.parametrize(
    "path",
    [
        "stream",
        "fleet",
        "faults",
        "incidents",
        "jobs",
        "job?name=llama",
        "node?name=n00001",
        "drills",
        "drill?name=x",
    ],
)
def test_data_requires_token(stage: ConsoleSite, path: str) -> None:
    assert get(f"{stage.urls[0]}/console/api/{path}", None)[0] == 401
    assert get(f"{stage.urls[0]}/console/api/{path}", "00" * 16)[0] == 401


def test_stream_sends_state_then_changes(stage: ConsoleSite) -> None:
    stage.put(make_incident(1))
    with Stream(stage.urls[0]) as stream:
        first = stream.next()
        assert (
            first["hello"]["role"] == "viewer"
            and len(first["states"]) == 40
            and first["states"][1] == "l"
        )
        assert [incident["incident"] for incident in first["incidents"]] == [
            make_incident(1)["incident"]
        ]
        assert "evidence" not in first["incidents"][0]
        stage.put(make_incident(2, state="suspected"))
        while not (message := stream.next())["incidents"]:
            pass
        assert [incident["state"] for incident in message["incidents"]] == [
            "suspected"
        ] and message["states"] == [[2, "s"]]
    with Stream(stage.urls[1], OPERATOR) as other:
        assert other.next()["hello"]["role"] == "operator"


def test_keeps_open_incident_despite_many_newer_ones(
    stage: ConsoleSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dashboards.console.feed.INCIDENTS_MAX", 3)
    stage.put(make_incident(1))
    stage.put(*[make_incident(10 + number, state="resolved") for number in range(5)])
    feed = Feed(stage.pages[0], 1)

    async def look() -> tuple[str, set[str]]:
        await feed._update()
        return feed._letters[1], set(feed._summaries)

    letter, known = stage.do(look())
    assert letter == "l" and make_incident(1)["incident"] in known and len(known) == 4
    stage.put(*[make_incident(20 + number, state="resolved") for number in range(5)])
    letter, known = stage.do(look())
    assert letter == "l" and make_incident(1)["incident"] in known and len(known) == 4
    stage.put(make_incident(1, state="resolved"))
    letter, known = stage.do(look())
    assert letter == "h" and len(known) == 3


def test_pages_share_updates(stage: ConsoleSite) -> None:
    feed = Feed(stage.pages[0], 9)

    async def open_all() -> int:
        watching = [feed.subscribe() for _ in range(8)]
        await asyncio.gather(*(anext(stream) for stream in watching))
        return sum(task.get_coro().__name__ == "_run" for task in asyncio.all_tasks())  # type: ignore[union-attr]

    assert stage.do(open_all()) == 1


def test_disconnects_slow_page(stage: ConsoleSite) -> None:
    feed = Feed(stage.pages[0], 2)

    async def watch() -> int:
        watching = feed.subscribe()
        await anext(watching)
        (waiting,), looking = feed._subscribers, feed._task
        for _ in range(QUEUE_MAX - 1):
            waiting.put_nowait({})
        stage.pages[0].news.set()
        assert looking is not None
        await looking  # no subscribers are left
        return len([message async for message in watching])

    assert stage.do(watch()) == QUEUE_MAX - 1


def test_limits_number_of_pages(stage: ConsoleSite) -> None:
    with (
        Stream(stage.urls[0]) as first,
        Stream(stage.urls[0]) as two,
        Stream(stage.urls[0]) as three,
    ):
        first.next(), two.next(), three.next()
        status, head, body = get(f"{stage.urls[0]}/console/api/stream")
        assert (status, head["Retry-After"]) == (503, "10") and b"too many pages" in body


def test_allows_origins_of_other_witnesses_only(
    stage: ConsoleSite,
) -> None:
    url = f"{stage.urls[0]}/v1/incidents"
    assert get(url, method="OPTIONS", token=None, Origin=stage.urls[1])[0] == 204
    assert get(url, Origin=stage.urls[1])[1]["Access-Control-Allow-Origin"] == stage.urls[1]
    port = stage.urls[1].rpartition(":")[2]
    assert (
        get(url, Origin=f"http://localhost:{port}")[1]["Access-Control-Allow-Origin"]
        == f"http://localhost:{port}"
    )
    for stranger in ("http://evil.example", "null", f"http://127.0.0.1.evil.example:{port}"):
        assert get(url, method="OPTIONS", token=None, Origin=stranger)[0] == 403
        assert "Access-Control-Allow-Origin" not in get(url, Origin=stranger)[1]


def test_sends_job_history_then_new_points(stage: ConsoleSite) -> None:
    stage.send_signal(
        *[
            Signal(t=1.0, kind="step", job="llama", value=step, data={"loss": 2.0})
            for step in range(5)
        ]
    )
    whole = json.loads(get(f"{stage.urls[0]}/console/api/job?name=llama")[2])
    assert (
        [point[1] for point in whole["points"]] == [0, 1, 2, 3, 4]
        and whole["next"] == 5
        and whole["ranks"] == 128
    )
    stage.send_signal(Signal(t=1.0, kind="step", job="llama", value=5, data={"loss": float("nan")}))
    more = json.loads(get(f"{stage.urls[0]}/console/api/job?name=llama&after={whole['next']}")[2])
    assert [point[1:3] for point in more["points"]] == [[5, "NaN"]] and more["loss"] == "NaN"


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("job?name=no", 404),
        ("node?name=no", 404),
        ("job", 404),
        ("node", 404),
        ("job?name=llama&after=x", 400),
        ("incidents?limit=0", 400),
        ("drill?name=../..", 404),
        ("drill", 404),
    ],
)
def test_reports_bad_request_in_one_line(stage: ConsoleSite, path: str, status: int) -> None:
    found, _, body = get(f"{stage.urls[0]}/console/api/{path}")
    assert found == status and list(json.loads(body)) == ["error"]


def test_accepts_any_name_in_query(stage: ConsoleSite) -> None:
    name = "<b>a/b?c#d&e</b> 作业"
    stage.send_signal(Signal(t=1.0, kind="phase", job=name, value="train"))
    assert json.loads(get(f"{stage.urls[0]}/console/api/job?name={quote(name)}")[2])["job"] == name


def test_skips_invalid_drill_reports(stage: ConsoleSite) -> None:
    reports = stage.folder / "reports"
    for name, text in (
        ("good", '{"about": {}, "faults": [{"fault": "kill", "ok": true}]}'),
        ("bad", "{"),
        ("other", "[1]"),
    ):
        (reports / name).mkdir(parents=True)
        (reports / name / "report.json").write_text(text)
    (stage.folder / "report.json").write_text('{"faults": []}')
    listed = json.loads(get(f"{stage.urls[0]}/console/api/drills")[2])
    assert [(drill["name"], drill["right"]) for drill in listed] == [("good", 1)]
    assert (
        json.loads(get(f"{stage.urls[0]}/console/api/drill?name=good")[2])["faults"][0]["fault"]
        == "kill"
    )


def test_serves_the_runbooks_that_pages_link_to(stage: ConsoleSite) -> None:
    status, _, body = get(f"{stage.urls[0]}/console/runbooks/node.lost", None)
    assert status == 200 and body.startswith(b"# node.lost")
    assert get(f"{stage.urls[0]}/console/runbooks/nothing", None)[0] == 404


def test_an_open_page_gets_a_changed_fleet(stage: ConsoleSite) -> None:
    with Stream(stage.urls[0]) as stream:
        before = stream.next()["hello"]["fleet"]
        recent = stage.pages[0].recent_state
        recent.set_fleet(
            FleetChange(removed=(recent.fleet.nodes[0].node,)).applied_to(recent.fleet)
        )
        while "hello" not in (message := stream.next()):
            pass
    assert message["hello"]["fleet"] != before
    assert len(message["states"]) == 39
