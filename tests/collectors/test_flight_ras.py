"""Flight records and NCCL RAS: reading complete dumps, requests only for suspected jobs."""

import json
import os
import pickle
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from fake_ras import FakeRas

from collectors.flight import Flight
from collectors.ras import Ras, _Request
from collectors.runtime.types import (
    CallTracker,
    CollectorContext,
    CollectorError,
    FoundRank,
    LocalRank,
    NoData,
    RankUpdate,
    Readings,
)
from outrider.config.collectors import CollectorsSection
from outrider.launcher.hang_sources import HangSources
from outrider.signals import Signal

# Form of PyTorch's flight recorder, version 2.10.
DUMP = {
    "version": "2.10",
    "pg_config": {"0": {"name": "0", "desc": "default_pg", "ranks": "[0, 1]"}},
    "pg_status": {
        "0": {
            "last_enqueued_collective": 7,
            "last_started_collective": 7,
            "last_completed_collective": 6,
        }
    },
    "entries": [
        {
            "process_group": ["0", "default_pg"],
            "collective_seq_id": 7,
            "p2p_seq_id": 0,
            "op_id": 7,
            "is_p2p": False,
            "profiling_name": "nccl:all_reduce",
            "input_sizes": [[1024]],
            "output_sizes": [[1024]],
            "state": "started",
        }
    ],
}


class Bench:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.now = 0.0
        self.dumps = folder / "dumps"
        self.dumps.mkdir()
        section = CollectorsSection(flight_dir=str(self.dumps), flight_pipe=str(folder / "pipe_"))
        self.collector = Flight(
            CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section),
            CallTracker(),
        )
        self.collector.on_update(
            RankUpdate(ranks=[LocalRank(job="j1", rank=3, slot=3, attempt=2, pid=1)])
        )

    def read(self) -> list[Signal]:
        self.now += 1.0
        outcome = self.collector.read(self.now)
        assert isinstance(outcome, Readings)
        return outcome.signals


@pytest.fixture
def bench(tmp_path: Path) -> Bench:
    return Bench(tmp_path)


@pytest.mark.parametrize("form", ["pickle", "json"])
def test_reports_a_complete_dump_once(bench: Bench, form: str) -> None:
    bench.read()
    content = pickle.dumps(DUMP) if form == "pickle" else json.dumps(DUMP).encode()
    (bench.dumps / "nccl_trace_rank_3").write_bytes(content)
    assert bench.read() == []
    (signal,) = bench.read()
    assert (signal.kind, signal.job, signal.rank) == ("flight_record", "j1", 3)
    group = signal.data["0"]
    assert (group["enqueued"], group["started"], group["completed"]) == (7, 7, 6)
    assert "all_reduce" in group["op"] and signal.data["attempt"] == 2
    assert bench.read() == []


def test_ignores_dumps_of_earlier_runs(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    (bench.dumps / "nccl_trace_rank_3").write_bytes(pickle.dumps(DUMP))
    assert bench.read() == [] and bench.read() == [] and bench.read() == []


@pytest.mark.parametrize(
    "content",
    [b"", b"junk", pickle.dumps(DUMP)[:40], b"cos\nsystem\n(S'false'\ntR."],
    ids=["empty", "junk", "half", "code"],
)
def test_ignores_invalid_dumps_and_pickled_code(bench: Bench, content: bytes) -> None:
    bench.read()
    (bench.dumps / "nccl_trace_rank_3").write_bytes(content)
    assert [signal for _ in range(4) for signal in bench.read()] == []


def test_requests_dumps_of_a_suspected_job_once(bench: Bench) -> None:
    pipe = Path(f"{bench.folder}/pipe_3.pipe")
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    ranks = [
        LocalRank(job="j1", rank=3, slot=3, attempt=2, pid=1),
        LocalRank(job="j1", rank=4, slot=4, attempt=2, pid=2),
    ]
    for _ in range(3):
        bench.collector.on_update(RankUpdate(ranks=ranks, suspected_job="j1"))
        bench.read()
    assert os.read(reader, 100) == b"1"
    assert bench.collector.requests == 1
    os.close(reader)


STATUS = {
    "nccl_version": "2.28.7",
    "communicators_count": 1,
    "communicators": [
        {
            "hash": "0xabc",
            "secondary_hash": "0x1",
            "size": 4,
            "ranks_count": 4,
            "missing_ranks_count": 0,
            "ranks": [
                {
                    "rank": rank,
                    "host": "n1",
                    "pid": 100 + rank,
                    "cuda_dev": rank,
                    "nvml_dev": rank,
                    "status": {
                        "init_state": 0,
                        "async_error": 0,
                        "finalize_called": False,
                        "destroy_flag": False,
                        "abort_flag": False,
                    },
                    "collective_counts": {"AllReduce": 41 if rank == 2 else 42},
                }
                for rank in range(4)
            ],
            "missing_ranks": [],
        }
    ],
    "ras": {"collection_time_sec": 0.1, "timeouts_count": 0},
}


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRas]:
    for name in ("GREETING", "READING", "ANSWER"):
        monkeypatch.setattr(f"collectors.ras.{name}_SECONDS", 120.0)
    made = FakeRas(json.dumps(STATUS))
    yield made
    made.close()


def make_ras(server: FakeRas, folder: Path) -> Ras:
    section = CollectorsSection(ras_address=server.address)
    return Ras(
        CollectorContext(node="n1", boot="b", state_dir=str(folder), section=section), CallTracker()
    )


def suspect(job: str, rank: int = 0) -> RankUpdate:
    return RankUpdate(
        ranks=[LocalRank(job=job, rank=rank, slot=0, attempt=1, pid=100, world=4)],
        suspected_job=job,
    )


def test_asks_ras_only_for_a_suspected_job_with_local_rank_zero(
    server: FakeRas, tmp_path: Path
) -> None:
    ras = make_ras(server, tmp_path)
    ras.read(1.0)
    ras.on_update(suspect("j1", rank=5))
    ras.read(2.0)
    assert server.requests == 0


def test_reports_rank_that_lags_in_two_answers(server: FakeRas, tmp_path: Path) -> None:
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    first = ras.read(1.0)
    assert isinstance(first, Readings) and first.signals == []
    assert (
        isinstance(between := ras.read(5.0), Readings)
        and between.signals == []
        and server.requests == 1
    )
    second = ras.read(11.5)
    assert isinstance(second, Readings)
    (signal,) = second.signals
    assert (
        signal.kind,
        signal.job,
        signal.data["peer_rank"],
        signal.data["last_enqueued"],
        signal.data["front"],
    ) == (
        "collective_timeout",
        "j1",
        2,
        41,
        42,
    )
    ras.read(30.0)
    assert server.requests == 2


def test_does_not_report_rank_that_progresses(server: FakeRas, tmp_path: Path) -> None:
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    ras.read(1.0)
    server.answer = server.answer.replace("41", "43").replace("42", "44")
    second = ras.read(11.5)
    assert isinstance(second, Readings) and second.signals == []


def test_reports_unreachable_peers_as_errors_of_rank_zero(server: FakeRas, tmp_path: Path) -> None:
    """A dead rank cannot report an error. Only a communicator of all ranks gives its number."""
    server.answer = (
        "NCCL version 2.24.3 compiled with CUDA 12.8\nJob summary\n===========\n\n"
        "Group     Comms     Nodes     Ranks     Ranks     Ranks    Status  Errors\n"
        "    #  in group  per comm  per node  per comm  in group\n"
        "    0         1         2         2         4         4   RUNNING  INCOMPLETE\n"
        "    1         2         2         1         2         4   RUNNING  INCOMPLETE\n\nErrors\n"
        "======\n\nDEAD\n"
        "  1 job process is considered dead (unreachable via the RAS network)\n"
        "  Process 77 on node 10.0.0.7 managing GPU 5\n\n"
        "#0-0 (cf264af53edbe986) INCOMPLETE\n  Missing communicator data from 1 rank\n"
        "  Rank 3 -- GPU 1 (NVML 5) managed by process 77 on node 10.0.0.7\n\n"
        "#1-1 (df264af53edbe986) INCOMPLETE\n  Missing communicator data from 1 rank\n"
        "  Rank 1 -- GPU 1 (NVML 5) managed by process 77 on node 10.0.0.7\n"
    )
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    outcome = ras.read(1.0)
    assert isinstance(outcome, Readings)
    assert [
        (s.kind, s.rank, s.data["peer"], s.data.get("peer_rank"), s.data["status"])
        for s in outcome.signals
    ] == [
        ("collective_error", 0, "10.0.0.7", 3, "dead"),
    ]


def test_a_job_without_the_sdk_moves_if_its_counts_change(server: FakeRas, tmp_path: Path) -> None:
    ras = make_ras(server, tmp_path)
    update = RankUpdate(found=[FoundRank("j1@7", 0, 100)], suspected_job="j1")
    said = []
    for count in (42, 42, 43):
        server.answer = json.dumps(STATUS).replace("41", "42").replace("42", str(count))
        ras.on_update(update)
        said.append([(signal.kind, signal.value) for signal in ras.read(1.0).signals])
    assert said == [[], [("activity", "still")], [("activity", "moving")]]
    ras.on_update(RankUpdate(found=[FoundRank("j1@7", 0, 999)], suspected_job="j1"))
    assert ras.read(2.0) == Readings(), "another job has the port"


def test_silent_ras_is_an_error_within_the_deadline() -> None:
    server = FakeRas(mood="silent")
    with pytest.raises(CollectorError, match="timed out"):
        _Request(server.address, 0.05, as_json=True).answer(0.05)
    server.close()


def test_a_connection_that_a_stopped_rank_got_is_made_again(server, monkeypatch) -> None:
    monkeypatch.setattr("collectors.ras.GREETING_SECONDS", 0.05)
    monkeypatch.setattr("collectors.ras.CONNECTIONS_MAX", 1000)
    server.silent_connections = 2
    assert json.loads(_Request(server.address, 120.0, as_json=True).answer(120.0)) == STATUS


def test_a_slow_answer_is_awaited_over_several_readings(
    server: FakeRas, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("collectors.ras.READING_SECONDS", 0.01)
    server.answer = json.dumps({"communicators": [communicator(4, missing=3)]})
    server.may_answer.clear()
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    assert ras.read(1.0).signals == ras.read(2.0).signals == []
    server.may_answer.set()
    monkeypatch.setattr("collectors.ras.READING_SECONDS", 120.0)
    assert len(ras.read(3.0).signals) == 1 and server.requests == 1


def communicator(size: int, missing: int) -> dict:
    lost = {"rank": missing, "host": "192.168.7.2", "pid": 9, "cuda_dev": 3, "nvml_dev": 3}
    return {"hash": hex(size), "size": size, "ranks": [], "missing_ranks": [lost]}


@pytest.mark.parametrize(("sizes", "rank"), [((2, 4), 3), ((2, 3), None)])
def test_ranks_within_a_smaller_communicator_are_not_reported(
    server: FakeRas, tmp_path: Path, sizes: tuple[int, ...], rank: int | None
) -> None:
    server.answer = json.dumps({"communicators": [communicator(size, size - 1) for size in sizes]})
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    (signal,) = ras.read(1.0).signals
    assert [signal.data[key] for key in ("peer", "peer_gpu", "peer_rank")] == [
        "192.168.7.2",
        3,
        rank,
    ]


def test_a_refused_connection_ends_the_inquiry(tmp_path: Path) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        ras = make_ras(SimpleNamespace(address=f"127.0.0.1:{closed.getsockname()[1]}"), tmp_path)
        ras.on_update(suspect("j1"))
        with pytest.raises(CollectorError, match="refused"):
            ras.read(1.0)
        assert ras.read(2.0) == Readings()


def test_the_next_job_is_not_asked_under_the_old_name(server: FakeRas, tmp_path: Path) -> None:
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    ras.read(1.0)
    ras.on_update(RankUpdate(ranks=suspect("j2").ranks))
    ras.read(20.0)
    assert server.requests == 1


def test_the_answer_of_another_job_is_refused(server: FakeRas, tmp_path: Path) -> None:
    server.answer = server.answer.replace('"pid": 100', '"pid": 700')
    ras = make_ras(server, tmp_path)
    ras.on_update(suspect("j1"))
    with pytest.raises(CollectorError, match="another job"):
        ras.read(1.0)


def test_each_users_job_of_one_name_gets_only_its_own_answer(server: FakeRas, tmp_path: Path):
    ras = make_ras(server, tmp_path)
    ranks = [
        LocalRank(job="j1", rank=0, slot=0, attempt=1, pid=pid, world=4, launch=f"7.user-{pid}")
        for pid in (700, 100)
    ]
    ras.on_update(RankUpdate(ranks=ranks, suspected_job="j1"))
    with pytest.raises(CollectorError, match="another job"):
        ras.read(1.0)
    ras.read(2.0)
    assert [signal.data["launch"] for signal in ras.read(20.0).signals] == ["7.user-100"]


def test_a_large_job_is_asked_for_text(server: FakeRas, tmp_path: Path) -> None:
    ras = make_ras(server, tmp_path)
    rank = LocalRank(job="j1", rank=0, slot=0, attempt=1, pid=100, world=10_000)
    ras.on_update(RankUpdate(ranks=[rank], suspected_job="j1"))
    ras.read(1.0)
    assert server.lines == ["CLIENT PROTOCOL 2", "VERBOSE STATUS"]


def test_reads_its_own_ranks_among_many_dumps(bench: Bench) -> None:
    ranks = [
        LocalRank(job="j1", rank=number, slot=number, attempt=1, pid=1)
        for number in range(504, 512)
    ]
    bench.collector.on_update(RankUpdate(ranks=ranks))
    bench.read()
    for rank in range(512):
        (bench.dumps / f"trace_{rank}").write_bytes(pickle.dumps(DUMP))
    signals = [signal for _ in range(4) for signal in bench.read()]
    assert [(signal.job, signal.rank) for signal in signals] == [
        ("j1", rank.rank) for rank in ranks
    ]


def test_a_late_node_alone_causes_no_dumps(bench: Bench) -> None:
    os.mkfifo(pipe := f"{bench.folder}/pipe_0.pipe")
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    bench.collector.on_update(
        RankUpdate(ranks=suspect("j1").ranks, suspected_job="j1", stalled=False)
    )
    bench.read()
    os.close(reader)
    assert bench.collector.requests == 0


@pytest.fixture
def launched(tmp_path: Path) -> Iterator[tuple[dict[str, str], RankUpdate]]:
    """Return what the launcher sets, and the update about a process that has it."""
    sources = HangSources(tmp_path, {})
    with subprocess.Popen(
        ["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | sources.variables
    ) as process:
        os.write(process.stdin.fileno(), b"\n")
        process.stdout.readline()  # /proc shows the environment only after the exec
        rank = LocalRank(job="j1", rank=0, slot=0, attempt=1, pid=process.pid, uid=os.getuid())
        yield sources.variables, RankUpdate(ranks=[rank], suspected_job="j1")
    sources.close()


def unconfigured(kind: type, folder: Path):
    context = CollectorContext(
        node="n1", boot="b", state_dir=str(folder), section=CollectorsSection()
    )
    return kind(context, CallTracker())


@pytest.mark.parametrize("is_own", [True, False])
def test_finds_the_launchers_pipe_and_dump_if_they_are_the_users(
    launched, tmp_path: Path, is_own: bool
) -> None:
    variables, update = launched
    if not is_own:
        update.ranks[0] = msgspec.structs.replace(update.ranks[0], uid=os.getuid() + 1)
    os.mkfifo(pipe := variables["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"] + "0.pipe")
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    flight = unconfigured(Flight, tmp_path)
    flight.on_update(update)
    flight.read(1.0)
    assert os.read(reader, 9) == b"1" * is_own
    os.close(reader)
    Path(variables["TORCH_FR_DUMP_TEMP_FILE"] + "0").write_bytes(pickle.dumps(DUMP))
    signals = flight.read(2.0).signals + flight.read(3.0).signals
    assert [(signal.job, signal.rank) for signal in signals] == [("j1", 0)] * is_own


def test_finds_the_dump_where_a_rank_has_moved_it_after_its_start(launched, tmp_path: Path) -> None:
    _, update = launched
    prefix = f"{tmp_path}/comm_traces_rank_"
    update.ranks[0] = msgspec.structs.replace(update.ranks[0], dump_prefix=prefix)
    flight = unconfigured(Flight, tmp_path)
    flight.on_update(update)
    flight.read(1.0)
    Path(f"{prefix}0").write_bytes(pickle.dumps(DUMP))
    signals = flight.read(2.0).signals + flight.read(3.0).signals
    assert [(signal.job, signal.rank) for signal in signals] == [("j1", 0)]


def test_a_reported_dump_prefix_that_is_no_path_is_ignored(launched, tmp_path: Path) -> None:
    _, update = launched
    update.ranks[0] = msgspec.structs.replace(update.ranks[0], dump_prefix="a\0b")
    flight = unconfigured(Flight, tmp_path)
    flight.on_update(update)
    assert flight.read(1.0).signals == []


def test_finds_ras_on_the_port_that_the_launcher_holds(launched, tmp_path: Path) -> None:
    variables, update = launched
    ras = unconfigured(Ras, tmp_path)
    ras.on_update(update)
    assert isinstance(ras.read(1.0), NoData), "a job without NCCL"
    server = FakeRas(port=int(variables["NCCL_RAS_ADDR"].rpartition(":")[2]))
    ras.on_update(update)
    ras.read(2.0)
    server.close()
    assert server.requests == 1


def test_the_launcher_leaves_the_users_variables_alone(tmp_path: Path) -> None:
    names = ("NCCL_RAS_ADDR", "TORCH_NCCL_DEBUG_INFO_PIPE_FILE", "TORCH_NCCL_DEBUG_INFO_TEMP_FILE")
    assert HangSources(tmp_path, dict.fromkeys(names, "")).variables == {}
