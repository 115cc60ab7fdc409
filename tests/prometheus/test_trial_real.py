"""`outrider inspect --prometheus` on a real Prometheus, alone and behind a gateway."""

import json
import shutil
import socket
import ssl
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np
import pytest
from tls_files import authority, signed

from outrider.cli.shell import main
from testbed.prometheus_history.site import HOUR, Site, prometheus
from testbed.prometheus_history.tsdb_block import Block

pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(not shutil.which("prometheus"), reason="Prometheus is not installed"),
]
#: Status and body in place of Prometheus's answer; None: pass the request on.
Gate = Callable[[BaseHTTPRequestHandler], tuple[int, bytes] | None]


@pytest.fixture
def inspect(capsys: pytest.CaptureFixture[str]):
    def call(*arguments: object) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as ended:
            main(["inspect", *map(str, arguments)])
        return ended.value.code, *capsys.readouterr()

    return call


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("detectors.inspect.history.from_store.PAUSES_SECONDS", (0.0, 0.0))


def span(start: float, end: float) -> list[str]:
    since, until = (datetime.fromtimestamp(t, UTC).isoformat() for t in (start, end))
    return ["--since", since, "--until", until]


def first_fault(site: Site) -> list[str]:
    """Return the options for twenty minutes with the first Xid 79 and nothing else."""
    return span(site.planted[0].t - 600, site.planted[0].t + 600)


def parsed(output: str) -> tuple[list[dict], dict]:
    *found, last = map(json.loads, output.splitlines())
    return found, last["summary"]


@contextmanager
def gateway(url: str, gate: Gate, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if (answer := gate(self)) is None:
                with urllib.request.urlopen(url + self.path) as real:
                    answer = real.status, real.read()
            self.send_response(answer[0])
            self.send_header("Content-Length", str(len(answer[1])))
            self.end_headers()
            self.wfile.write(answer[1])

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_finds_each_fault_once_with_its_date_and_says_what_it_did_not_see(
    inspect, past_site: Site, store_url: str
) -> None:
    site = past_site
    status, output, _ = inspect("--prometheus", store_url, *span(site.start, site.end), "--json")
    found, summary = parsed(output)
    assert (status, summary["unread"]) == (1, [])
    assert site.compare(found) == ([], [])
    assert (summary["nodes"], summary["gpus"]) == (len(site.machines), 4 * len(site.machines))
    assert 'DCGM_FI_DEV_XID_ERRORS{gpu="1",device="nvidia1"} 79' in found[0]["evidence"][0]["text"]
    assert found[0]["booted_t"] == pytest.approx(site.planted[0].t + 3 * HOUR, abs=120)
    notes = "\n".join(summary["notes"])
    assert "no series of any node from 2026-03-03 16:00:00 to 2026-03-03 19:00:00" in notes
    assert "no series of gpu-0019 from" in notes
    assert "gpu-0017 gpu 1 (Xid 79)" in notes


@pytest.mark.slow
def test_saved_answers_give_the_same_incidents(
    inspect, past_site: Site, store_url: str, tmp_path: Path
) -> None:
    """A range query repeats samples for five minutes, and each file has one day of one metric."""
    site = past_site
    for name in ("XID_ERRORS", "GPU_TEMP"):
        for day in range(3):
            start = site.start + day * 24 * HOUR
            query = f'DCGM_FI_DEV_{name}{{Hostname=~"gpu-00(00|02|16|17|19)"}}'
            asked = {"query": query, "start": start, "end": start + 24 * HOUR, "step": 60}
            address = f"{store_url}/api/v1/query_range?{urllib.parse.urlencode(asked)}"
            with urllib.request.urlopen(address) as answer:
                (tmp_path / f"{name}-{day}.json").write_bytes(answer.read())
    status, output, _ = inspect(tmp_path, "--json")
    missed, extra = site.compare(parsed(output)[0])
    assert (status, extra) == (1, [])
    assert {planted.node for planted in missed}.isdisjoint({"gpu-0000", "gpu-0002"})


def test_pieces_shrink_to_the_limit_of_the_store(
    inspect, past_site: Site, past_storage: Path, tmp_path: Path
) -> None:
    shutil.copytree(past_storage / "data", tmp_path / "data")
    t = past_site.planted[0].t
    with prometheus(tmp_path, "--query.max-samples=2000") as (url, _):
        status, output, _ = inspect("--prometheus", url, *span(t - 4 * HOUR, t + 600), "--json")
        with urllib.request.urlopen(f"{url}/metrics") as page:
            assert b'prometheus_http_requests_total{code="422"' in page.read()
    found, summary = parsed(output)
    assert (status, summary["unread"]) == (1, [])
    assert [finding["fault"] for finding in found] == ["gpu.fallen_off_bus"]


@pytest.mark.slow
def test_token_tenant_and_tls_reach_a_store_that_is_often_busy(
    inspect, past_site: Site, store_url: str, tmp_path: Path
) -> None:
    ca = authority(tmp_path, "ca")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(*signed(tmp_path, ca))
    (tmp_path / "token").write_text("secret\n")
    requests = []

    def gate(request: BaseHTTPRequestHandler) -> tuple[int, bytes] | None:
        headers = request.headers
        if (headers["Authorization"], headers["X-Scope-OrgID"]) != ("Bearer secret", "a"):
            return 401, b"no org id"
        requests.append(request.path)
        return (429, b"slow down") if len(requests) % 5 == 1 else None

    login = ("--token-file", tmp_path / "token")
    with gateway(store_url, gate, tls) as url:
        asked = ("--prometheus", url, *first_fault(past_site))
        assert "certificate is not trusted" in inspect(*asked)[2]
        assert "needs a login" in inspect(*asked, "--ca-file", ca)[2]
        assert inspect(*asked, "--ca-file", ca, *login) == (
            2,
            "",
            f"outrider: {url}: refuses the login (status 401: no org id)\n",
        )
        status, output, _ = inspect(*asked, "--ca-file", ca, *login, "--header", "X-Scope-OrgID: a")
    assert status == 1
    assert "2026-03-01 05:00:07  gpu-0000 gpu 1  gpu.fallen_off_bus" in output
    assert "Not read" not in output


def test_a_login_goes_only_to_its_store_and_is_never_shown(inspect, tmp_path: Path) -> None:
    logins = []

    def gate(request: BaseHTTPRequestHandler) -> tuple[int, bytes]:
        logins.append(request.headers["Authorization"])
        return 403, b""

    (tmp_path / "login").write_text("ann:pw\n")
    with gateway("", gate) as url:
        for address in (url, f"{url}/other"):
            (tmp_path / "site.toml").write_text(
                f'[prometheus]\nurl = "{address}"\nlogin_file = "login"\n'
            )
            assert inspect("--prometheus", url, "--config", tmp_path / "site.toml")[0] == 2
        error = inspect("--prometheus", url.replace("//", "//ann:pw@"))[2]
    assert logins == ["Basic YW5uOnB3", None, "Basic YW5uOnB3"]
    assert "pw" not in error


@pytest.mark.parametrize(
    ("word", "answer", "said"),
    [
        ("link_downed_total%7B", (500, b"oops"), "status 500: oops"),
        ("query?", (503, b"going down"), None),
        (
            "link_downed_total%7B",
            (200, b'{"status":"success","data":{},"warnings":["store s1 is away"]}'),
            "store s1 is away",
        ),
    ],
)
def test_what_could_not_be_read_is_named_and_is_no_success(
    inspect, past_site: Site, store_url: str, word: str, answer: tuple[int, bytes], said: str | None
) -> None:
    def gate(request: BaseHTTPRequestHandler) -> tuple[int, bytes] | None:
        path = request.path.replace("{", "%7B")
        is_late = said is not None or "10.0.0.3" in urllib.parse.unquote(path).replace("\\", "")
        return answer if is_late and word in path else None

    with gateway(store_url, gate) as url:
        quiet = span(past_site.start, past_site.start + 600)
        status, output, _ = inspect("--prometheus", url, *quiet)
    (line,) = (line for line in output.splitlines() if line.startswith("Not read"))
    assert status == 2
    assert (said or "21 nodes, because reading stopped") in line


def test_a_store_that_never_answers_is_given_up(inspect, tmp_path: Path) -> None:
    (tmp_path / "site.toml").write_text("[prometheus]\ntimeout_seconds = 1\n")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}"
        result = inspect("--prometheus", url, "--config", tmp_path / "site.toml")
    assert result == (2, "", f"outrider: {url}: no answer within 1 s\n")


def test_bad_input_gets_one_line(inspect, past_site: Site, store_url: str, tmp_path: Path) -> None:
    (tmp_path / "login").write_text("password\n")
    with gateway("", lambda _: (200, b"<html>Sign in</html>")) as closed:
        assert "does not answer as Prometheus" in inspect("--prometheus", closed)[2]
    long_ago = span(past_site.start - 99 * HOUR, past_site.start - 90 * HOUR)
    for arguments, said in [
        ([closed], "cannot be reached: connection refused"),
        ([f"{store_url}/graph"], "has no Prometheus API at /api/v1 (status 404); try it without"),
        ([store_url.replace("http", "https")], "does not speak TLS"),
        ([store_url, "--login-file", tmp_path / "login"], "must hold user:password"),
        ([f"{store_url}/api/v1/query", "--until", "2020-01-01"], "has no series that Outrider"),
        ([store_url, *long_ago], "has no series that Outrider knows"),
        (["ftp://127.0.0.1"], "must be an address"),
        ([store_url, "--since", "lately"], "is not a time"),
        ([store_url, "--since", "1d", "--until", "2d"], "must be before"),
        ([store_url, "--header", "tenant"], "NAME:VALUE"),
        ([store_url, "--token-file", "no-such"], "no-such: cannot be read"),
        ([store_url, "node.log"], "not both"),
    ]:
        status, output, error = inspect("--prometheus", *arguments)
        assert (status, output, error.count("\n")) == (2, "", 1), arguments
        assert said in error


def test_reads_the_agents_series_and_node_conditions_and_names_stay_text(
    inspect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("detectors.prometheus.client.GET_CHARS_MAX", 0)  # as with long queries
    start = 1_772_582_400
    times = np.arange(start, start + 6 * HOUR, 60)
    block = Block(times)
    steady = block.add_course(np.full(len(times), 40.0))
    rises = block.add_course((times >= start + 3 * HOUR).astype(float))
    falls = block.add_course((times < start + 3 * HOUR).astype(float))
    unknown = block.add_course(np.full(len(times), np.nan))
    bmc = {"instance": "bmc"}
    odd = 'n"1\\|.*}\x1b[2J'
    gpu = {"gpu": "0", "uuid": "GPU-1"}
    rows = [
        (node, "outrider_gpu_temperature_celsius", gpu, steady) for node in (odd, "n2", "n3", "n4")
    ]
    rows += [
        (odd, "outrider_gpu_remapped_rows", gpu | {"kind": "failed"}, rises),
        ("n2", "kube_node_status_condition", {"condition": "GpuMemWatch", "status": "true"}, rises),
        ("n3", "kube_node_status_condition", {"condition": "Ready", "status": "true"}, falls),
        ("n3", "outrider_port_up", {"nic": "mlx5_0", "port": "1"}, falls),
        ("n2", "ipmi_fan_speed_state", bmc | {"id": "12", "name": "Fan1A"}, rises),
        ("n2", "ipmi_fan_speed_state", bmc | {"id": "13", "name": "Fan2A"}, unknown),
        ("n4", "ipmi_sensor_state", bmc | {"name": "PS Redundancy", "type": "Power Supply"}, rises),
        ("n3", "ipmi_sensor_state", bmc | {"name": "PS2", "type": "Power Supply"}, unknown),
        ("n3", "ipmi_sensor_state", bmc | {"name": "Lid", "type": "Physical Security"}, rises),
        ("n4", "outrider_port_up", {"nic": "mlx5_0", "port": "1", "cluster": "b"}, falls),
        ("web", "node_edac_uncorrectable_errors_total", {}, rises),
    ]
    common = {"instance": "gateway:9091", "cluster": 'a"'}
    block.write(
        tmp_path / "data",
        [(common | {"node": node, "__name__": name} | own, n) for node, name, own, n in rows],
    )
    (tmp_path / "site.toml").write_text("[prometheus]\nlabels = { cluster = 'a\"' }\n")
    with prometheus(tmp_path) as (url, _):
        asked = ["--prometheus", url, "--config", tmp_path / "site.toml"]
        asked += span(start, start + 6 * HOUR)
        found, summary = parsed(inspect(*asked, "--json")[1])
        assert "\x1b" not in inspect(*asked)[1]
    assert {
        (finding["subject"]["node"], finding["fault"], finding["t"] - start) for finding in found
    } == {
        (odd, "gpu.row_remap_failed", 3 * HOUR),
        ("n2", "node.reported", 3 * HOUR),
        ("n3", "nic.down", 3 * HOUR),
        ("n2", "node.fan", 3 * HOUR),
        ("n4", "node.power_supply", 3 * HOUR),
    }
    assert "Not judged: 1 machine without GPU series." in summary["notes"]


def test_faults_that_six_hours_would_hide_are_found(inspect, tmp_path: Path) -> None:
    """Each lies between two points of a coarse grid, or leaves the mean of a period as it was."""
    end = 1_772_582_400
    site = Site(7, days=3, step=120, end=end, gpus=2)
    t = end - 30 * HOUR  # the end of a period
    short, blank, even, away, absent, hidden, off = site.machines
    short.set("ECC_DBE_VOL_TOTAL", 1, t + 4000, t + 4120, 1)
    blank.set("ECC_DBE_VOL_TOTAL", 1, t + 600, t + 720, 1)
    blank.set("ECC_DBE_VOL_TOTAL", 1, t + 4 * HOUR, t + 5 * HOUR, 9223372036854775794)
    even.set("state_id", 1, t - 2 * HOUR, t + 2 * HOUR, 1)
    away.gaps.append((t - 3 * HOUR, t + 3 * HOUR))
    off.gaps.append((t, t + 6 * HOUR))
    absent.lose_gpu(1, t + 4000, t + 4500)
    hidden.set("ECC_DBE_VOL_TOTAL", 0, -np.inf, np.inf, 9223372036854775794)
    hidden.add("ECC_DBE_VOL_TOTAL", 1, t + 4000, t + 4000, 1)
    site.write(tmp_path / "data")
    with prometheus(tmp_path) as (url, _):
        found, summary = parsed(inspect("--prometheus", url, *span(site.start, end), "--json")[1])
    assert [
        (finding["subject"]["node"], finding["fault"][:7], finding["t"] - t) for finding in found
    ] == [
        (even.name, "nic.dow", 7 - 2 * HOUR),
        (blank.name, "gpu.ecc", 607),
        (short.name, "gpu.ecc", 4087),
        (hidden.name, "gpu.ecc", 4087),
        (absent.name, "gpu.mis", 4327),
    ]
    assert found[0]["healed_t"] == pytest.approx(t + 2 * HOUR, abs=900)
    assert summary["gaps"] == [
        {"node": away.name, "start_t": t - 3 * HOUR, "end_t": t + 3 * HOUR},
        {"node": off.name, "start_t": t, "end_t": t + 6 * HOUR},
    ]


@pytest.mark.slow
def test_hours_are_searched_where_the_store_refuses_longer_ranges(
    inspect, past_site: Site, store_url: str
) -> None:
    def gate(request: BaseHTTPRequestHandler) -> tuple[int, bytes] | None:
        return (422, b"too many samples") if "step=21600" in request.path else None

    with gateway(store_url, gate) as url:
        asked = span(past_site.start - 14 * HOUR, past_site.start + 6.5 * HOUR)
        found, summary = parsed(inspect("--prometheus", url, *asked, "--json")[1])
    missed, extra = past_site.compare(found)
    assert (extra, summary["unread"]) == ([], [])
    assert [planted for planted in missed if planted.t < past_site.start + 6 * HOUR] == []
